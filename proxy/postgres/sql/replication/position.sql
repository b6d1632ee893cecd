-- The state of this server: role, position, timeline, cluster, clock. Needs no table.
WITH server AS MATERIALIZED (
    SELECT pg_is_in_recovery() AS in_recovery
),

-- One call: a position that is read twice may be two positions.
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
    -- At the end of a WAL page a primary inserts behind the header of the next one (24 bytes, 40 in
    -- a new segment), which a standby does not replay before a record follows.
    (lsn - '0/0'::pg_lsn)::int8 - CASE
        WHEN file_offset = 40 THEN 40
        WHEN file_offset % current_setting('wal_block_size')::int = 24 THEN 24
        ELSE 0
    END AS lsn,
    -- A standby's history holds every one of these timelines; the highest is the one it follows.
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
    pg_backend_pid() AS process,
    current_setting('transaction_read_only') = 'on' AS is_read_only,
    -- By their names: the state of standbys is hidden from most users.
    current_setting('synchronous_standby_names') <> ''
    AND current_setting('synchronous_commit') NOT IN ('off', 'local')
    AND NOT EXISTS (
        -- The functions behind `pg_stat_replication`: some databases close that view.
        SELECT FROM pg_stat_get_wal_senders() AS sender, pg_stat_get_activity(sender.pid),
            lower(current_setting('synchronous_standby_names')) AS names
        WHERE strpos(names, '*') > 0 OR strpos(names, lower(application_name)) > 0
    ) AS lacks_standby,
    extract(EPOCH FROM clock_timestamp())::float8 AS clock,
    -- Hidden from users without the role `pg_read_all_stats`.
    (
        SELECT extract(EPOCH FROM last_msg_send_time - last_msg_receipt_time)::float8
        FROM pg_stat_wal_receiver
    ) AS sender_ahead
FROM segment
