-- Store the JSON object $3 and the current time as the heartbeat, unless another node has replaced
-- the value $2 in the meantime.
INSERT INTO kv (key, value)
SELECT $1, ($3::jsonb || jsonb_build_object('at', extract(EPOCH FROM clock_timestamp())))::text
-- Do not wait for synchronous standbys: their lag is what the heartbeat measures.
FROM set_config('synchronous_commit', 'local', true)
ON CONFLICT (key) DO UPDATE SET value = excluded.value
WHERE kv.value = $2
RETURNING value
