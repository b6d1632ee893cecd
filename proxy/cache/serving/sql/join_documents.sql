-- SQLite: the comma-separated text of the valid documents among a JSON array of IDs.
SELECT CAST(group_concat(document) AS BLOB)
FROM json_each(?)
CROSS JOIN documents ON document_id = value
