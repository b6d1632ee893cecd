-- The published splits among the keys given by the parallel arrays $1 and $2.
SELECT split.*
FROM unnest($1::text[], $2::text[]) AS requested (index_uid, split_id)
CROSS JOIN LATERAL (
    SELECT {columns}, {split_version} AS version
    FROM splits
    WHERE
        index_uid = requested.index_uid
        AND split_state = 'Published'
        -- Unlike equality, an ordered range uses the primary key even when statistics are missing.
        AND split_id BETWEEN requested.split_id AND requested.split_id
    ORDER BY split_id
    LIMIT 1
) AS split
