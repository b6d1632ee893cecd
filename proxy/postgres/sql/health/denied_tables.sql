-- List the tables in $1 that this role cannot read in full, and those in $2 that it cannot write.
WITH metastore_tables AS (
    SELECT
        relname AS name,
        relnamespace::regnamespace::text AS schema,
        has_schema_privilege(relnamespace, 'USAGE') AS can_use_schema,
        row_security_active(oid) AS has_row_security,
        has_table_privilege(oid, 'SELECT') AND NOT row_security_active(oid) AS can_select,
        has_table_privilege(oid, 'INSERT')
        AND has_table_privilege(oid, 'UPDATE')
        AND has_table_privilege(oid, 'DELETE') AS can_write
    FROM pg_class
    WHERE
        relname = ANY($1::name[])
        AND relkind IN ('r', 'p')
        AND (
            pg_table_is_visible(oid)
            -- Name lookup skips the schemas in the search path for which the role lacks USAGE.
            OR to_regclass(relname::text) IS NULL AND relnamespace::regnamespace::text = ANY(
                regexp_split_to_array(current_setting('search_path'), '\s*,\s*')
            )
        )
)

SELECT name, schema, has_row_security, can_use_schema, can_use_schema AND can_select AS can_read
FROM metastore_tables
WHERE NOT (can_use_schema AND can_select) OR (name = ANY($2::name[]) AND NOT can_write)
ORDER BY name
