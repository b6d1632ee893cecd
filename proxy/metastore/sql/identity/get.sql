-- Get the cluster's identity, storing $1 if there is none yet.
-- The no-op update makes RETURNING produce the existing value on conflict.
INSERT INTO kv (key, value)
VALUES ('cluster_identity', $1)
ON CONFLICT (key) DO UPDATE SET key = excluded.key
RETURNING value
