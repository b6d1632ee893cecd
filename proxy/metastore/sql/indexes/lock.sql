-- Read an index's metadata and lock its row until the transaction ends.
SELECT
    index_metadata_json,
    floor(extract(EPOCH FROM create_timestamp))::bigint AS create_timestamp
FROM indexes
WHERE index_uid = $1
FOR UPDATE
