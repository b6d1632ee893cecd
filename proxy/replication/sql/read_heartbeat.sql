-- Return the heartbeat row's value (NULL if there is none) and the server's clock.
SELECT
    (SELECT value FROM kv WHERE key = $1) AS value,
    extract(EPOCH FROM clock_timestamp())::float8 AS clock
