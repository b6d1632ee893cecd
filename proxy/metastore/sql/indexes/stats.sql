-- Compute split counts and total sizes by state for each matching index.
SELECT
    i.index_uid,
    count(*) FILTER (WHERE s.split_state = 'Staged') AS staged,
    count(*) FILTER (WHERE s.split_state = 'Published') AS published,
    count(*) FILTER (WHERE s.split_state = 'MarkedForDeletion') AS marked,
    count(*) FILTER (WHERE s.split_state NOT IN ('Staged', 'Published', 'MarkedForDeletion'))
        AS unknown,
    coalesce(sum(s.split_size_bytes) FILTER (WHERE s.split_state = 'Staged'), 0)::bigint
        AS staged_bytes,
    coalesce(sum(s.split_size_bytes) FILTER (WHERE s.split_state = 'Published'), 0)::bigint
        AS published_bytes,
    coalesce(sum(s.split_size_bytes) FILTER (WHERE s.split_state = 'MarkedForDeletion'), 0)::bigint
        AS marked_bytes
FROM indexes AS i
LEFT JOIN splits AS s ON s.index_uid = i.index_uid
WHERE {conditions}
GROUP BY i.index_uid
