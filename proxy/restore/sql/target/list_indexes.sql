-- Every index as an IndexName.
SELECT index_uid, index_id, create_timestamp AS created_at
FROM indexes
ORDER BY index_id
