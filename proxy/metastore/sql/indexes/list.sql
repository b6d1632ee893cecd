-- List the metadata of the indexes that match a condition.
SELECT
    index_uid,
    index_id,
    floor(extract(EPOCH FROM create_timestamp))::bigint AS create_timestamp,
    index_metadata_json
FROM indexes
WHERE {conditions}
