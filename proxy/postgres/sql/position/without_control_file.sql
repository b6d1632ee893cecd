-- Like full.sql, for roles that cannot call the pg_control_* functions.
WITH server AS MATERIALIZED (
    SELECT pg_is_in_recovery() AS in_recovery
),

-- Materialized so that the position is read only once.
reached AS MATERIALIZED (
    SELECT
        in_recovery,
        CASE
            WHEN in_recovery THEN pg_last_wal_replay_lsn()
            ELSE pg_current_wal_insert_lsn()
        END AS lsn
    FROM server
),

segment AS MATERIALIZED (
    SELECT
        *,
        CASE WHEN NOT in_recovery THEN (pg_walfile_name_offset(lsn)).file_offset END AS file_offset
    FROM reached
)

SELECT
    in_recovery,
    -- At a page boundary, the insert position points past the next page header (24 bytes, or 40 in
    -- a new segment). A standby does not reach that position until another record is written.
    (lsn - '0/0'::pg_lsn)::int8 - CASE
        WHEN file_offset = 40 THEN 40
        WHEN file_offset % current_setting('wal_block_size')::int = 24 THEN 24
        ELSE 0
    END AS lsn,
    coalesce(
        CASE
            WHEN in_recovery THEN (SELECT received_tli FROM pg_stat_wal_receiver)
            ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int
        END,
        0
    ) AS timeline,
    '' AS identity,
    pg_postmaster_start_time()::text AS incarnation,
    pg_backend_pid() AS backend_pid,
    current_setting('transaction_read_only') = 'on' AS is_read_only,
    extract(EPOCH FROM clock_timestamp())::float8 AS clock,
    -- NULL unless the role has `pg_read_all_stats`.
    (
        SELECT extract(EPOCH FROM last_msg_send_time - last_msg_receipt_time)::float8
        FROM pg_stat_wal_receiver
    ) AS sender_clock_skew
FROM segment
