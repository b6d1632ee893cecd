-- The index with the ID $1.
SELECT index_uid, index_metadata_json
FROM indexes
WHERE index_id = $1
