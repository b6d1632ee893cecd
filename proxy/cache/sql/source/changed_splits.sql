-- The versions of the splits changed after $1, and whether each change is older than $2.
SELECT
    index_uid,
    split_id,
    CASE WHEN split_state = 'Published' THEN {split_version} END AS version,
    CASE WHEN split_state = 'Published' THEN octet_length(split_metadata_json) ELSE 0 END AS size_bytes,
    -- Python cannot represent later years.
    least(update_timestamp, '9999-01-01') AS updated_at,
    update_timestamp < (statement_timestamp() AT TIME ZONE 'UTC') - $2::interval AS is_old
FROM splits
WHERE
    update_timestamp > $1
    -- Given two unknown bounds, the planner expects few rows and uses the index.
    AND update_timestamp <= (SELECT 'infinity'::timestamp)
