-- The number of the published splits of each index, and a sum that every write changes. Reads the table.
SELECT index_uid, count(*) AS splits, sum(xmin::text::bigint)::bigint AS xmin
FROM splits
WHERE split_state = 'Published'
GROUP BY index_uid
