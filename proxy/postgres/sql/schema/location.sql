-- Find the schema in which this session has, or would create, Quickwit's tables, and any others that have them.
WITH own AS (
    SELECT coalesce(
        -- Unlike to_regclass, this does not make the session cache the table's absence while it waits
        -- for another node's migrations.
        (
            SELECT quote_ident(schemaname)
            FROM pg_tables
            WHERE tablename = '_sqlx_migrations' AND schemaname = ANY(current_schemas(false))
            ORDER BY array_position(current_schemas(false), schemaname)
            LIMIT 1
        ),
        quote_ident(current_schema()),
        '(none)'
    ) AS schema
)

SELECT
    quote_ident(current_database()) AS database,
    quote_ident(current_user) AS role,
    own.schema,
    ARRAY(
        SELECT relnamespace::regnamespace::text
        FROM pg_class
        WHERE relname IN ('_sqlx_migrations', 'indexes', 'splits') AND relnamespace::regnamespace::text <> own.schema
        GROUP BY relnamespace
        HAVING count(*) = 3
        ORDER BY 1
    ) AS other_schemas,
    (
        SELECT source IN ('client', 'database user', 'session', 'user')
        FROM pg_settings
        WHERE name = 'search_path'
    ) AS is_chosen,
    (
        SELECT count(DISTINCT relname) = 2
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE relname IN ('indexes', 'splits') AND nspname = ANY(current_schemas(false))
    ) AS has_tables
FROM own
