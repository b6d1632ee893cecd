-- A digest of the revisions of all indexes, and the revisions written by the last $1 transactions
-- (all revisions if $1 is NULL).
SELECT
    count(*) AS row_count,
    coalesce(sum({index_revision}), 0)::bigint AS version_sum,
    json_object_agg(index_uid, {index_revision}) FILTER (
        WHERE $1::bigint IS NULL OR age(xmin) BETWEEN 0 AND $1::bigint
    ) AS revisions
FROM indexes
