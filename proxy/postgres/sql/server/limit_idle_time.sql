-- Limit how long this transaction keeps its locks if the node disappears. A stricter limit stays.
SELECT set_config('idle_in_transaction_session_timeout', '60s', true)
WHERE current_setting('idle_in_transaction_session_timeout')::interval NOT BETWEEN '1ms' AND '60s'
