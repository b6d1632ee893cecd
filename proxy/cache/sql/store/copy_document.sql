-- Copy the document of the split (?2, ?3) to the new document ID ?1.
INSERT INTO documents
SELECT ?1, error, document
FROM splits
LEFT JOIN documents USING (document_id)
WHERE index_uid = ?2 AND split_id = ?3
