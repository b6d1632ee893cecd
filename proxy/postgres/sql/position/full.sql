-- Return the server's role, WAL position, timeline, identity and clock. Needs no metastore table.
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
    -- All of these timelines are in the history of a standby. It follows the highest one.
    CASE
        WHEN in_recovery
            THEN greatest(
                (SELECT received_tli FROM pg_stat_wal_receiver),
                (SELECT min_recovery_end_timeline FROM pg_control_recovery()),
                (SELECT timeline_id FROM pg_control_checkpoint())
            )
        ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int
    END AS timeline,
    (SELECT system_identifier FROM pg_control_system())
    || '/'
    || (SELECT oid FROM pg_database WHERE datname = current_database()) AS identity,
    pg_postmaster_start_time()::text AS incarnation,
    pg_backend_pid() AS backend_pid,
    current_setting('transaction_read_only') = 'on' AS is_read_only,
    -- Match standbys by name, because `sync_state` is hidden from most roles.
    current_setting('synchronous_standby_names') <> ''
    AND current_setting('synchronous_commit') NOT IN ('off', 'local')
    AND NOT EXISTS (
        -- Call the functions behind `pg_stat_replication`, because some services restrict the view.
        SELECT FROM pg_stat_get_wal_senders() AS sender, pg_stat_get_activity(sender.pid),
            lower(current_setting('synchronous_standby_names')) AS names
        WHERE strpos(names, '*') > 0 OR strpos(names, lower(application_name)) > 0
    ) AS lacks_synchronous_standby,
    extract(EPOCH FROM clock_timestamp())::float8 AS clock,
    -- NULL unless the role has `pg_read_all_stats`.
    (
        SELECT extract(EPOCH FROM last_msg_send_time - last_msg_receipt_time)::float8
        FROM pg_stat_wal_receiver
    ) AS sender_clock_skew
FROM segment
