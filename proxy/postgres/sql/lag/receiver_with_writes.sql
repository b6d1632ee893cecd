-- Return the WAL receiver if its statistics show that it has written WAL. Requires PostgreSQL 18, and no
-- privileges.
SELECT pg_postmaster_start_time()::text AS incarnation, pid
FROM pg_stat_wal_receiver
WHERE EXISTS (SELECT FROM pg_stat_get_backend_io(pid) WHERE object = 'wal' AND writes > 0)
