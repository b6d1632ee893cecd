-- List the IDs of the indexes that match a condition, one per line.
SELECT coalesce(string_agg(index_id, chr(10)), '') AS index_ids
FROM indexes
WHERE {conditions}
