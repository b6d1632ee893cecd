-- The :limit most recently published splits of index :index_uid, with their publish times or 0.
-- Splits that were published after the Unix time :until are omitted.
-- `render_split` puts that key near the start, so the document need not be parsed, or even valid.
SELECT
    split_id,
    coalesce(CAST(substr(head, instr(head, '"publish_timestamp":') + 20) AS INTEGER), 0) AS published_at
FROM (
    SELECT split_id, document_id, CAST(substr(document, 1, 100) AS TEXT) AS head
    FROM splits LEFT JOIN documents USING (document_id)
    WHERE index_uid = :index_uid
)
WHERE published_at <= :until
ORDER BY published_at DESC, document_id DESC
LIMIT :limit
