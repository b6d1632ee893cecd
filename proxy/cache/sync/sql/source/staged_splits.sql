-- The staged splits that could have been published shortly before $1. See cursor.sql for the hour.
SELECT index_uid, split_id
FROM splits
WHERE {is_staged} AND update_timestamp > $1::timestamp - interval '1 hour'
