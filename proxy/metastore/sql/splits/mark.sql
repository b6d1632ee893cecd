-- Mark splits $2 for deletion. Already marked splits are neither updated nor locked.
--
-- With poor row estimates, PostgreSQL rescans all of the index's splits for every requested ID.
-- Three workarounds prevent that:
-- - `index_uids` is an array, so the planner expects several splits and uses the primary key. For a
--   scalar it expects a single split if most indexes have only one.
-- - The LIMIT caps the row estimate, which is far too high for a table without statistics.
-- - The state is in an expression, so the planner can neither start with a lookup by state, nor
--   conclude from outdated statistics that only one split matches.
WITH locked AS MATERIALIZED (
    SELECT ARRAY[splits.index_uid] AS index_uids, splits.split_id
    FROM (SELECT DISTINCT unnest($2::text[]) AS split_id) AS requested
    INNER JOIN {table} AS splits ON splits.index_uid = $1 AND splits.split_id = requested.split_id
    WHERE splits.split_state || '' NOT IN ('MarkedForDeletion', 'ScheduledForDeletion')
    ORDER BY splits.split_id
    LIMIT cardinality($2::text[])
    FOR UPDATE OF splits
)
UPDATE {table} AS splits SET
    split_state = 'MarkedForDeletion',
    update_timestamp = CURRENT_TIMESTAMP AT TIME ZONE 'UTC'
FROM locked
WHERE splits.index_uid = ANY(locked.index_uids) AND splits.split_id = locked.split_id
