-- The versions of the published splits of the indexes $1, from split ID $2 up to but excluding $3.
-- $4 limits the rows per index. $3 and $4 may be NULL.
SELECT requested.index_uid, page.*
FROM unnest($1::text[]) AS requested (index_uid)
CROSS JOIN LATERAL (
    SELECT split_id, {split_version} AS version, octet_length(split_metadata_json) AS size_bytes
    FROM splits
    WHERE
        index_uid = requested.index_uid
        AND split_state = 'Published'
        AND split_id >= $2::text
        AND {end_condition}
    ORDER BY split_id
    LIMIT $4::bigint
) AS page
