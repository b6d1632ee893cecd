-- The ?3 split keys that follow (?1, ?2), as JSON.
SELECT json_group_array(json_object('index_uid', index_uid, 'split_id', split_id))
FROM (
    SELECT index_uid, split_id
    FROM splits
    WHERE (index_uid, split_id) > (?1, ?2)
    ORDER BY index_uid, split_id
    LIMIT ?3
)
