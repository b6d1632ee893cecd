-- Delete splits $2, skipping staged and published ones.
-- See mark.sql for the planner workarounds.
WITH locked AS MATERIALIZED (
    SELECT ARRAY[splits.index_uid] AS index_uids, splits.split_id
    FROM (SELECT DISTINCT unnest($2::text[]) AS split_id) AS requested
    INNER JOIN {table} AS splits ON splits.index_uid = $1 AND splits.split_id = requested.split_id
    WHERE splits.split_state || '' NOT IN ('Staged', 'Published')
    ORDER BY splits.split_id
    LIMIT cardinality($2::text[])
    FOR UPDATE OF splits
)
DELETE FROM {table} AS splits
USING locked
WHERE splits.index_uid = ANY(locked.index_uids) AND splits.split_id = locked.split_id
