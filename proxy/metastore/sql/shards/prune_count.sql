-- Delete all but the $3 most recently updated shards of a source. Excluding those with NOT IN would
-- take quadratic time once their IDs no longer fit in work_mem.
DELETE FROM shards
WHERE
    index_uid = $1
    AND source_id = $2
    AND (update_timestamp, shard_id) <= (
        SELECT update_timestamp, shard_id
        FROM shards
        WHERE index_uid = $1 AND source_id = $2
        ORDER BY update_timestamp DESC, shard_id DESC
        LIMIT 1 OFFSET $3
    )
