-- The cached splits among ?1, a JSON array of SplitKey records.
SELECT index_uid, split_id, version
FROM json_each(?1) AS requested
CROSS JOIN splits
    ON splits.index_uid = json_extract(requested.value, '$.index_uid')
    AND splits.split_id = json_extract(requested.value, '$.split_id')
