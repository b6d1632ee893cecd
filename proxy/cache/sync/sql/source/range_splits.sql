-- The first published splits of the indexes $1, in key order. The split IDs of the first index start
-- at $2, and those of all indexes end before $3, which may be NULL.
--
-- The page has at most $4 rows, and ends with the row that takes its JSON to $5 bytes. Documents
-- beyond that are neither decompressed nor sent.
SELECT {columns}, version, total_bytes
FROM (
    SELECT *, sum(size_bytes) OVER (ROWS UNBOUNDED PRECEDING) AS total_bytes
    FROM (
        SELECT split.*
        FROM unnest($1::text[]) WITH ORDINALITY AS requested (index_uid, position)
        CROSS JOIN LATERAL (
            SELECT *, {split_version} AS version, octet_length(split_metadata_json) AS size_bytes
            FROM splits
            WHERE
                index_uid = requested.index_uid
                AND split_state = 'Published'
                AND split_id >= CASE WHEN requested.position = 1 THEN $2::text ELSE '' END
                AND {end_condition}
            ORDER BY split_id
            LIMIT $4::bigint
        ) AS split
        ORDER BY requested.position
        LIMIT $4::bigint
    ) AS candidates
) AS page
WHERE total_bytes - size_bytes < $5::bigint
