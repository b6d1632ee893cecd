-- Insert splits, overwriting only those that are still staged, and return the IDs written.
-- To prevent deadlocks, locks are taken in the same order as for a publish: the index row first,
-- then the splits by ID in the database's collation.
-- Staging a split again cannot undo its publish, because both lock the split's own row.
WITH locked AS MATERIALIZED (
    SELECT index_uid FROM indexes WHERE index_uid = $1 FOR KEY SHARE
)
INSERT INTO splits AS stored (
    index_uid, split_id, split_state, time_range_start, time_range_end, tags,
    split_metadata_json, delete_opstamp, maturity_timestamp, node_id
)
SELECT
    COALESCE((SELECT index_uid FROM locked), $1),
    staged.split_id,
    'Staged',
    staged.time_range_start,
    staged.time_range_end,
    staged.tags,
    staged.split_metadata_json,
    staged.delete_opstamp,
    to_timestamp(staged.maturity_timestamp) AT TIME ZONE 'UTC',
    staged.node_id
FROM json_to_recordset($2::text::json) AS staged (
    split_id text, time_range_start bigint, time_range_end bigint, tags text[],
    split_metadata_json text, delete_opstamp bigint, maturity_timestamp bigint, node_id text
)
ORDER BY staged.split_id
ON CONFLICT (index_uid, split_id) DO UPDATE SET
    time_range_start = excluded.time_range_start,
    time_range_end = excluded.time_range_end,
    tags = excluded.tags,
    split_metadata_json = excluded.split_metadata_json,
    delete_opstamp = excluded.delete_opstamp,
    maturity_timestamp = excluded.maturity_timestamp,
    node_id = excluded.node_id,
    create_timestamp = CURRENT_TIMESTAMP AT TIME ZONE 'UTC',
    update_timestamp = CURRENT_TIMESTAMP AT TIME ZONE 'UTC'
WHERE stored.split_state = 'Staged'
RETURNING split_id
