-- Describe the current snapshot. $1: the names of the indexes that make polling cheap.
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
    (
        SELECT count(*) = cardinality($1::text[])
        FROM pg_index
        WHERE indisvalid AND indexrelid = ANY(ARRAY(SELECT to_regclass(unnest($1::text[]))::oid))
    ) AS has_sync_indexes
