-- Run a query and add its duration to every row. An empty result yields one placeholder row.
WITH result AS MATERIALIZED (
    {query}
),

timing AS MATERIALIZED (
    -- The aggregate makes the query finish before the clock is read.
    SELECT count(*) = 0 AS is_placeholder, clock_timestamp() - statement_timestamp() AS duration
    FROM result
)

SELECT * FROM timing LEFT JOIN result ON TRUE
