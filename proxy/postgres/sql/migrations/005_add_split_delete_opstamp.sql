-- Record the last delete task that was applied to each split.

ALTER TABLE splits
    ADD COLUMN delete_opstamp bigint DEFAULT 0 CHECK (delete_opstamp >= 0);
