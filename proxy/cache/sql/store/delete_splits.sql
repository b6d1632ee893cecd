-- Remove up to ?2 splits of index ?1.
DELETE FROM splits
WHERE index_uid = ?1 AND split_id IN (SELECT split_id FROM splits WHERE index_uid = ?1 LIMIT ?2)
