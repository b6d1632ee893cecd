-- Add or replace a row. Every session fetches all rows again, so unchanged ones are not rewritten.
INSERT INTO backup_rows VALUES (?, ?, ?, ?)
ON CONFLICT (table_name, key) DO UPDATE SET index_uid = excluded.index_uid, json = excluded.json
WHERE json IS NOT excluded.json
