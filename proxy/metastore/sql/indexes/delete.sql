-- Delete one incarnation of an index. Foreign keys cascade to most dependent rows.
-- Lock out publishes first, or they would keep overtaking while this waits for staged splits.
WITH locked AS MATERIALIZED (
    SELECT index_uid FROM indexes WHERE index_uid = $1 FOR NO KEY UPDATE
)
DELETE FROM indexes
WHERE index_uid = (SELECT index_uid FROM locked)
RETURNING 1 AS deleted
