-- Like full.sql, for servers that do not expose their WAL position.
SELECT
    pg_is_in_recovery() AS in_recovery,
    NULL::int8 AS lsn,
    0 AS timeline,
    (SELECT system_identifier FROM pg_control_system())
    || '/'
    || (SELECT oid FROM pg_database WHERE datname = current_database()) AS identity,
    pg_postmaster_start_time()::text AS incarnation,
    pg_backend_pid() AS backend_pid,
    current_setting('transaction_read_only') = 'on' AS is_read_only,
    extract(EPOCH FROM clock_timestamp())::float8 AS clock,
    -- NULL unless the role has `pg_read_all_stats`.
    (
        SELECT extract(EPOCH FROM last_msg_send_time - last_msg_receipt_time)::float8
        FROM pg_stat_wal_receiver
    ) AS sender_clock_skew
