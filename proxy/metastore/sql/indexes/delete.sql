-- Delete one incarnation of an index. Foreign keys cascade to most dependent rows.
DELETE FROM indexes
WHERE index_uid = $1
RETURNING 1 AS deleted
