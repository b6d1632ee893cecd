-- List the metrics or sketch splits that match a query.
SELECT
    split_id,
    split_state,
    extract(epoch FROM update_timestamp)::bigint AS update_timestamp,
    split_metadata_json
FROM {table}
WHERE {conditions}
ORDER BY split_id
LIMIT {limit}
