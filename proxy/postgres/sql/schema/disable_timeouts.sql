-- Disable role and database timeouts for the transaction if $1 is true, or else for the session.
SELECT set_config(name, '0', $1)
FROM pg_settings
WHERE name IN (
    'idle_in_transaction_session_timeout',
    'idle_session_timeout',
    'lock_timeout',
    'statement_timeout',
    'transaction_timeout'
)
