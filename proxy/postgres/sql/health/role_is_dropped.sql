-- Check whether the session has outlived its role. `session_user` would raise an error if so.
SELECT usename IS NULL FROM pg_stat_activity WHERE pid = pg_backend_pid()
