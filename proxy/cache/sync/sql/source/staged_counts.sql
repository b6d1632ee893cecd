-- Count the staged splits at each of the timestamps $1.
SELECT update_timestamp, count(*) AS row_count
FROM splits
WHERE {is_staged} AND update_timestamp = ANY($1::timestamp[])
GROUP BY update_timestamp
