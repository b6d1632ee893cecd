-- Store the JSON object $3 and the current time as the heartbeat, unless another node has replaced
-- the value $2 in the meantime. $3 describes the server with the incarnation $4.
INSERT INTO kv (key, value)
SELECT $1::text, ($3::jsonb || jsonb_build_object('at', extract(EPOCH FROM clock_timestamp())))::text
FROM
    -- Do not wait for synchronous standbys: their lag is what the heartbeat measures.
    set_config('synchronous_commit', 'local', true) AS commit_mode,
    -- Behind a pooler, the commit is a separate statement. A writer that disappears before sending
    -- it must not keep the others from taking over.
    set_config('idle_in_transaction_session_timeout', '3s', true) AS idle_timeout
-- A conflict locks the row even if it changes nothing. That would take a transaction ID, whose commit
-- makes every cache poll in full. Privileges and read-only mode are checked even without a row.
WHERE NOT EXISTS (SELECT FROM kv WHERE key = $1 AND value IS DISTINCT FROM $2::text)
    -- A pooler may have sent this to another server, whose standbys would adopt the wrong timeline.
    AND pg_postmaster_start_time()::text = $4
ON CONFLICT (key) DO UPDATE SET value = excluded.value
WHERE kv.value = $2
RETURNING value
