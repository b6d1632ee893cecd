-- A digest of the revisions of a backup table, and the locations of the rows written by the last $1
-- transactions (all rows if $1 is NULL).
SELECT
    '{table}' AS table_name,
    count(*) AS row_count,
    coalesce(sum({revision}), 0) AS version_sum,
    json_object_agg({revision}, ctid) FILTER (
        WHERE $1::bigint IS NULL OR age(xmin) BETWEEN 0 AND $1::bigint
    ) AS ctids
FROM {table}
WHERE {condition}
