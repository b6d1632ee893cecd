-- The positions in :versions, a JSON array of SplitVersion records, at which the cache disagrees.
SELECT json_group_array(listed.key)
FROM json_each(:versions) AS listed
LEFT JOIN splits
    ON splits.index_uid = json_extract(listed.value, '$.key.index_uid')
    AND splits.split_id = json_extract(listed.value, '$.key.split_id')
WHERE splits.version IS NOT json_extract(listed.value, '$.version')
