-- Number and size of the published splits of each index. Reads an index of the database, not the table.
SELECT index_uid, count(*) AS splits, sum((split_size_bytes & 2147483647)::int) AS size
FROM splits
WHERE split_state = 'Published'
GROUP BY index_uid
