-- The earliest write to `splits` after $1 that has left a trace, or NULL. Merging a split
-- overwrites all of its timestamps except `create_timestamp`.
SELECT min(written_at) FILTER (WHERE written_at > $1::timestamp) AS written_at
FROM splits, unnest(ARRAY[create_timestamp, publish_timestamp, update_timestamp]) AS written_at
-- An import can date rows in the future.
WHERE update_timestamp > $1::timestamp AND update_timestamp <= statement_timestamp() AT TIME ZONE 'UTC'
