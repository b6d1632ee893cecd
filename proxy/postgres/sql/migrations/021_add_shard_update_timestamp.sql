-- Record when a shard was last updated. Existing shards get a fixed placeholder date.

ALTER TABLE shards
    ADD COLUMN IF NOT EXISTS update_timestamp timestamp NOT NULL
        DEFAULT timestamp '2024-01-01 00:00:00';
