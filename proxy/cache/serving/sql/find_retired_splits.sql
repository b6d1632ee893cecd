-- SQLite: the splits that find_splits would have returned, had they not been removed since its
-- previous page.
SELECT {columns}
FROM retired_splits AS splits
WHERE
    sequence > :after_sequence
    AND sequence <= :last_sequence
    AND index_uid IN (SELECT value FROM json_each(:index_uids))
    AND (index_uid, max_duration, range_end, range_start, document_id)
        > (:after_uid, :after_duration, :after_end, :after_start, :after_id)
    AND range_end >= :start
    AND range_start <= :end
    AND document_id <= :last_document_id
