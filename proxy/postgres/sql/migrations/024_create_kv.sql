-- Create a key-value table for cluster-wide values, such as the cluster identity.

CREATE TABLE IF NOT EXISTS kv (
    key   varchar(50) PRIMARY KEY,
    value text        NOT NULL
);
