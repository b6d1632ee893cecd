-- The cached splits among :split_ids, a JSON object that maps index UIDs to arrays of split IDs.
SELECT index_uid, split_id, version
FROM json_each(:split_ids) AS requested_index
CROSS JOIN json_each(requested_index.value) AS requested_split
CROSS JOIN splits
    ON splits.index_uid = requested_index.key
    AND splits.split_id = requested_split.value
