-- Return the IDs of the $1 most recently changed splits that are not staged, the range of Unix
-- times in which there are no others, and whether the index $2 makes such a query cheap.
WITH bounds AS (
    -- An import can date rows in the future, and this server's clock can be behind the primary's.
    SELECT date_trunc('second', now() AT TIME ZONE 'UTC') + interval '5 minutes' AS until
),

newest AS (
    SELECT split_id, update_timestamp
    FROM splits
    WHERE split_state <> 'Staged' AND update_timestamp < (SELECT until FROM bounds)
    ORDER BY update_timestamp DESC
    LIMIT $1::bigint
)

SELECT
    coalesce(array_agg(split_id::text), '{}') AS split_ids,
    CASE
        -- The limit may have cut off other splits of the oldest second.
        WHEN count(*) = $1::bigint THEN floor(extract(EPOCH FROM min(update_timestamp)))::bigint + 1
        ELSE 0
    END AS since,
    (SELECT extract(EPOCH FROM until)::bigint FROM bounds) AS until,
    floor(extract(EPOCH FROM now()))::bigint AS clock,
    EXISTS (SELECT FROM pg_index WHERE indisvalid AND indexrelid = to_regclass($2::text)) AS is_indexed
FROM newest
