-- One split with its document. A document whose recorded size is wrong is returned as NULL.
SELECT
    version,
    max_duration,
    range_start,
    range_end,
    tags,
    error,
    backup_columns,
    CASE WHEN length(document) = document_size THEN document END AS document
FROM splits
LEFT JOIN documents USING (document_id)
WHERE index_uid = ? AND split_id = ?
