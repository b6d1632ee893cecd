-- Return a primary's timeline. The control file lags behind a promotion, but WAL file names do not.
SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int AS timeline
WHERE NOT pg_is_in_recovery()
