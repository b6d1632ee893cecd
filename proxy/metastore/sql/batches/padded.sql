-- Follow each row with padding rows, whose document is NULL, in proportion to its document's size.
-- This makes a row limit also limit bytes; see `proxy.metastore.batches`.
-- With generate_series, the planner would assume 1,000 rows per document and JIT-compile the query.
SELECT
    {columns},
    CASE WHEN NOT is_padding THEN {document} END AS document
FROM (
    SELECT
        *,
        unnest(
            CASE
                WHEN octet_length({document}) < {bytes_per_row} THEN ARRAY[false]
                ELSE false || array_fill(true, ARRAY[octet_length({document}) / {bytes_per_row}])
            END
        ) AS is_padding
    FROM ({query}) AS unpadded
) AS padded
