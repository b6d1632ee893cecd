-- Add or replace the :rows of a :table, a JSON array of BackupRow. A replaced row keeps its row ID.
-- Every session fetches all rows again, so unchanged ones are not rewritten.
INSERT INTO backup_rows
SELECT :table, json_extract(value, '$.key'), json_extract(value, '$.index_uid'), json_extract(value, '$.json')
FROM json_each(:rows)
-- Without a condition, SQLite would parse the ON as part of a join.
WHERE TRUE
ON CONFLICT (table_name, key) DO UPDATE SET index_uid = excluded.index_uid, json = excluded.json
WHERE json IS NOT excluded.json
