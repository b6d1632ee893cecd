-- The versions of the last $3 splits that changed after $1 and up to $2.
SELECT
    index_uid,
    split_id,
    CASE WHEN split_state = 'Published' THEN {split_version} END AS version,
    CASE WHEN split_state = 'Published' THEN octet_length(split_metadata_json) ELSE 0 END AS size_bytes
FROM splits
WHERE update_timestamp > $1 AND update_timestamp <= $2
ORDER BY update_timestamp DESC
LIMIT $3
