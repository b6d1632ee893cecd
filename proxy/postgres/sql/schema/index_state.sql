-- Return the state of the index named $1 on `splits`, or no row if that table has no such index.
--
-- Unless $2 is null, the index is valid only if it is a plain B-tree on `update_timestamp`, and its
-- stored predicate is LIKE $2. pg_get_expr and pg_get_indexdef would wait for a lock on the table.
SELECT
    CASE
        WHEN indisvalid AND (
            $2::text IS NULL
            OR (
                amname = 'btree'
                AND NOT indisunique
                AND indkey::text = attnum::text
                AND coalesce(indpred::text, '') LIKE $2::text
            )
        ) THEN 'valid'
        WHEN EXISTS (
            SELECT FROM pg_stat_progress_create_index
            -- The index is hidden if another role is building it, so assume that it is this one.
            WHERE datname = current_database() AND coalesce(index_relid, indexrelid) = indexrelid
        ) THEN 'building'
        ELSE 'invalid'
    END
FROM pg_index
INNER JOIN pg_class ON pg_class.oid = indexrelid
INNER JOIN pg_am ON pg_am.oid = relam
LEFT JOIN pg_attribute ON attrelid = indrelid AND attname = 'update_timestamp'
-- The search path can also lead to the index of another metastore, which must never be dropped.
WHERE indexrelid = to_regclass($1) AND indrelid = to_regclass('splits')
