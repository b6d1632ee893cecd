-- SQLite: the number of valid documents among a JSON array of IDs, and their comma-separated text.
SELECT count(*), CAST(group_concat(document) AS BLOB)
FROM json_each(?)
CROSS JOIN documents ON document_id = value
WHERE error IS NULL
