-- The digest of the published splits of every index that has any. Reads the whole table.
SELECT index_uid, count(*) AS row_count, sum({split_version})::bigint AS version_sum
FROM splits
WHERE split_state = 'Published'
GROUP BY index_uid
