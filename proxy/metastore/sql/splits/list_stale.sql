-- List the published, mature splits of index $1 with a delete opstamp below $2, stalest first.
SELECT *
FROM splits
WHERE
    index_uid = $1
    AND split_state = 'Published'
    AND delete_opstamp < $2::bigint
    AND maturity_timestamp <= CURRENT_TIMESTAMP AT TIME ZONE 'UTC'
ORDER BY delete_opstamp, publish_timestamp
LIMIT $3::bigint
