-- The fields of a WalPosition, and the server that they describe. A standby exposes its timeline
-- to ordinary roles only through the control file, which it updates when it flushes a page.
SELECT
    pg_postmaster_start_time()::text AS incarnation,
    is_standby,
    CASE
        WHEN is_standby THEN greatest(
            (pg_control_checkpoint()).timeline_id, (pg_control_recovery()).min_recovery_end_timeline
        )
        ELSE ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int
    END AS timeline,
    (CASE WHEN is_standby THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END - '0/0')::bigint AS lsn,
    pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS xmax,
    date_part(
        'epoch', CASE WHEN is_standby THEN pg_last_xact_replay_timestamp() ELSE clock_timestamp() END
    ) AS committed_until
FROM pg_is_in_recovery() AS is_standby
