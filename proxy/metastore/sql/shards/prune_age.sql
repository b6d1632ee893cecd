-- Delete a source's shards that were last updated before Unix time $3.
DELETE FROM shards
WHERE index_uid = $1 AND source_id = $2 AND update_timestamp < to_timestamp($3) AT TIME ZONE 'UTC'
