-- Those of the keys in the parallel arrays $1 and $2 that are absent or have never been published.
-- The janitor marks a split whose publish was lost, and then deletes its file.
SELECT requested.index_uid, requested.split_id
FROM unnest($1::text[], $2::text[]) AS requested (index_uid, split_id)
WHERE (
    SELECT split_state = 'Published' OR (split_state <> 'Staged' AND publish_timestamp IS NOT NULL)
    FROM splits
    WHERE
        index_uid = requested.index_uid
        -- See splits_by_key.sql.
        AND split_id BETWEEN requested.split_id AND requested.split_id
    ORDER BY split_id
    LIMIT 1
) IS NOT TRUE
