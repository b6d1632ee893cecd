-- Describe the current snapshot. $1: the name of the index on `update_timestamp`.
SELECT
    pg_postmaster_start_time()::text AS incarnation,
    concat_ws(
        '/',
        (SELECT oid FROM pg_database WHERE datname = current_database()),
        pg_relation_filenode('indexes'),
        pg_relation_filenode('splits')
    ) AS storage_id,
    concat((SELECT oid FROM pg_database WHERE datname = current_database()), '/', 'splits'::regclass::oid) AS table_id,
    pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS xmin,
    pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS xmax,
    now() AT TIME ZONE 'UTC' AS started_at,
    EXISTS (SELECT FROM pg_index WHERE indisvalid AND indexrelid = to_regclass($1::text)) AS has_timestamp_index
