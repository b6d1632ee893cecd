-- The versions of the splits changed after $1, and whether each change is older than $2.
-- The changes made by the transactions $3 are omitted.
SELECT
    index_uid,
    split_id,
    CASE WHEN split_state = 'Published' THEN {split_version} END AS version,
    CASE WHEN split_state = 'Published' THEN octet_length(split_metadata_json) ELSE 0 END AS size_bytes,
    xmin::text::bigint AS transaction_id,
    update_timestamp AS updated_at,
    update_timestamp < (statement_timestamp() AT TIME ZONE 'UTC') - $2::interval AS is_old
FROM splits
WHERE
    update_timestamp > $1
    -- Every poll would have to visit rows that an import has dated in the future. Also, given two
    -- unknown bounds, the planner expects few rows and uses the index.
    AND update_timestamp <= (SELECT (now() AT TIME ZONE 'UTC') + interval '1 day')
    -- Unlike <> ALL, this uses a hash table. The generic plan does so even beyond work_mem.
    AND xmin::text::bigint NOT IN (SELECT unnest($3::bigint[]))
