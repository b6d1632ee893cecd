-- Like full.sql, using only functions that every server allows.
SELECT
    pg_is_in_recovery() AS in_recovery,
    NULL::int8 AS lsn,
    0 AS timeline,
    '' AS identity,
    pg_postmaster_start_time()::text AS incarnation,
    pg_backend_pid() AS backend_pid,
    current_setting('transaction_read_only') = 'on' AS is_read_only,
    extract(EPOCH FROM clock_timestamp())::float8 AS clock,
    NULL::float8 AS sender_clock_skew
