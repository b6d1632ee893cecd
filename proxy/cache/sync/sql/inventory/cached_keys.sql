-- Those of the JSON keys in :keys that the file has, as JSON.
SELECT json_group_array(json_object('index_uid', index_uid, 'split_id', split_id))
FROM json_each(:keys) AS requested
CROSS JOIN splits
    ON index_uid = json_extract(requested.value, '$.index_uid')
    AND split_id = json_extract(requested.value, '$.split_id')
