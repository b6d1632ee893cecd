-- The row IDs for the JSON array :keys of a :table, in the same order.
SELECT json_group_array(backup_rows.rowid)
FROM json_each(:keys)
CROSS JOIN backup_rows ON table_name = :table AND backup_rows.key = value
