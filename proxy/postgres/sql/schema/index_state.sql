-- Return the state of the index named $1, or no row if it does not exist.
SELECT
    CASE
        WHEN indisvalid THEN 'valid'
        WHEN EXISTS (
            SELECT FROM pg_stat_progress_create_index
            -- The index is hidden if another role is building it, so assume that it is this one.
            WHERE datname = current_database() AND coalesce(index_relid, indexrelid) = indexrelid
        ) THEN 'building'
        ELSE 'invalid'
    END
FROM pg_index
WHERE indexrelid = to_regclass($1)
