-- Index splits by maturity timestamp for merge planning, without blocking writers.

-- One statement, because a concurrent build cannot run inside a transaction.
CREATE INDEX CONCURRENTLY IF NOT EXISTS splits_maturity_timestamp_idx
    ON splits (maturity_timestamp, split_id);
