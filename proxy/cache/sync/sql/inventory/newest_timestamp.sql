-- The greatest `update_timestamp` of a cached split before :until, in PostgreSQL's binary format, or NULL.
-- That format sorts correctly, except for times before 2000, which are negative.
SELECT max(substr(backup_columns, 1, 8))
FROM splits JOIN documents USING (document_id)
WHERE backup_columns BETWEEN x'00' AND :until
