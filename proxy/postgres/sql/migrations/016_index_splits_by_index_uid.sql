-- Index splits by index UID.

CREATE INDEX IF NOT EXISTS splits_index_uid_idx ON splits USING hash (index_uid);
