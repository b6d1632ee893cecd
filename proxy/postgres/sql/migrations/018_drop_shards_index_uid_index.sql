-- Drop an index on shards that is redundant with the primary key.

DROP INDEX IF EXISTS shards_index_uid_idx;
