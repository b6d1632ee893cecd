-- SQLite: the number of readable documents among a JSON array of IDs. SQLite notices any zeroed page
-- except the last one of a document that overflows its 4 KiB page. Only such documents are loaded.
SELECT count(*)
FROM json_each(?)
CROSS JOIN documents ON document_id = value
WHERE length(document) <= 4000 OR substr(document, -1) <> x'00'
