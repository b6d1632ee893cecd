-- Add the table that lists read to a file of version 0.4. It stays empty, and 0.4 ignores it.
CREATE TABLE IF NOT EXISTS retired_splits (
    sequence INTEGER PRIMARY KEY,
    index_uid, version, max_duration, range_start, range_end, tags, document_id, document_size
)
