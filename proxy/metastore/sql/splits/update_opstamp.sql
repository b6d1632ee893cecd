-- Set the delete opstamp to $3 for splits $2, skipping those that already have it.
-- See mark.sql for the planner workarounds.
WITH locked AS MATERIALIZED (
    SELECT ARRAY[splits.index_uid] AS index_uids, splits.split_id
    FROM (SELECT DISTINCT unnest($2::text[]) AS split_id) AS requested
    INNER JOIN splits ON splits.index_uid = $1 AND splits.split_id = requested.split_id
    WHERE splits.delete_opstamp IS DISTINCT FROM $3::bigint
    ORDER BY splits.split_id
    LIMIT cardinality($2::text[])
    FOR UPDATE OF splits
)
UPDATE splits SET
    delete_opstamp = $3::bigint,
    update_timestamp = CURRENT_TIMESTAMP AT TIME ZONE 'UTC'
FROM locked
WHERE splits.index_uid = ANY(locked.index_uids) AND splits.split_id = locked.split_id
