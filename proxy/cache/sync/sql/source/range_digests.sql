-- The digest of the published splits of each index in $1, from split ID $2 up to but excluding $3.
SELECT requested.index_uid, digest.*
FROM unnest($1::text[]) AS requested (index_uid)
CROSS JOIN LATERAL (
    SELECT count(*) AS row_count, coalesce(sum(version), 0)::bigint AS version_sum
    FROM (
        SELECT {split_version} AS version
        FROM splits
        WHERE
            index_uid = requested.index_uid
            AND split_state = 'Published'
            AND split_id >= $2::text
            AND {end_condition}
        ORDER BY split_id
    ) AS versions
) AS digest
