-- Remove up to :limit splits of index :index_uid.
DELETE FROM splits
WHERE index_uid = :index_uid
    AND split_id IN (SELECT split_id FROM splits WHERE index_uid = :index_uid LIMIT :limit)
