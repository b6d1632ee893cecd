-- The :limit split keys that follow (:index_uid, :split_id), as JSON.
SELECT json_group_array(json_object('index_uid', index_uid, 'split_id', split_id))
FROM (
    SELECT index_uid, split_id
    FROM splits
    WHERE (index_uid, split_id) > (:index_uid, :split_id)
    ORDER BY index_uid, split_id
    LIMIT :limit
)
