-- Run a query and add its estimated CPU time to every row. An empty result yields one placeholder.
--
-- PostgreSQL reports only elapsed time, which includes waiting for storage or for a busy host. A slow
-- query is therefore charged no more than its work could have cost, at a generous price per block
-- and row. The counters can include the session's recent queries of the same table, which only
-- raises this limit.
WITH result AS MATERIALIZED (
    {query}
),

timing AS MATERIALIZED (
    -- The aggregate makes the query finish before the clock is read.
    SELECT
        count(*) = 0 AS is_placeholder,
        date_part('epoch', clock_timestamp() - statement_timestamp()) AS seconds
    FROM result
),

cost AS MATERIALIZED (
    SELECT
        is_placeholder,
        CASE
            WHEN seconds < {trusted_seconds} OR NOT current_setting('track_counts')::boolean THEN seconds
            ELSE least(seconds, {trusted_seconds} + (
                SELECT sum(
                    pg_stat_get_xact_blocks_fetched(relation) * {seconds_per_block}
                    + pg_stat_get_xact_tuples_returned(relation) * {seconds_per_row}
                )::float
                FROM (VALUES ('{table}'::regclass)) AS tables (id)
                CROSS JOIN LATERAL (
                    SELECT tables.id::oid
                    UNION ALL SELECT indexrelid FROM pg_index WHERE indrelid = tables.id
                    UNION ALL SELECT reltoastrelid FROM pg_class WHERE oid = tables.id
                ) AS relations (relation)
            ))
        END AS cpu_seconds
    FROM timing
)

SELECT * FROM cost LEFT JOIN result ON TRUE
