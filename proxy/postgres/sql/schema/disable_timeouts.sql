-- Disable role and database timeouts for the transaction if $1 is true, or else for the session.
-- Turning off `row_security` makes statements fail if they cannot see all rows.
SELECT set_config(name, '0', $1)
FROM pg_settings
WHERE name IN (
    'idle_in_transaction_session_timeout',
    'idle_session_timeout',
    'lock_timeout',
    'row_security',
    'statement_timeout',
    'transaction_timeout'
)
