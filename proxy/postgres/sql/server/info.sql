-- Describe the server and this session. Apart from the two fragments, this uses only functions that
-- every server allows.
SELECT
    pg_is_in_recovery() AS in_recovery,
    pg_postmaster_start_time()::text AS incarnation,
    pg_backend_pid() AS backend_pid,
    current_setting('transaction_read_only') = 'on' AS is_read_only,
    coalesce(({identity}), '') AS identity,
    coalesce(({timeline}), 0) AS timeline
