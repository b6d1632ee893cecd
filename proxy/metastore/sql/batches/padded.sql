-- Follow each row with padding rows, whose document is NULL, in proportion to its document's size.
-- With generate_series, the planner would assume 1,000 rows per document and JIT-compile the query.
SELECT
    {columns},
    unnest(
        {document}::text
        || array_fill(NULL::text, ARRAY[octet_length({document}) / {bytes_per_row}])
    ) AS document
FROM ({query}) AS unpadded
