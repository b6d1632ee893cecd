-- Lock and read index $1, and then shards $3 of its source $2, in ID order.
--
-- The snapshot predates the wait for the index. FOR UPDATE returns the latest version of each shard
-- all the same, and omits deleted ones. A shard that was opened during the wait is missing.
WITH locked_index AS MATERIALIZED (
    {lock_index}
)
SELECT
    locked_index.*,
    ARRAY(
        SELECT (shard_id, publish_position_inclusive, publish_token)
        FROM shards
        -- Compare with $1, because the planner cannot estimate a value from the locked row.
        WHERE shards.index_uid = $1 AND source_id = $2 AND shard_id = ANY($3::text[])
            -- This is always true, but no shard can be locked before the index's row is.
            AND locked_index.index_uid IS NOT NULL
        ORDER BY shard_id
        FOR UPDATE
    ) AS shards
FROM locked_index
