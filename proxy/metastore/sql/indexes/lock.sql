-- Read an index's metadata and lock its row until the transaction ends. This excludes publishes,
-- changes and deletion, but not the key-share locks of staging and other inserts.
SELECT
    index_uid,
    index_metadata_json,
    floor(extract(EPOCH FROM create_timestamp))::bigint AS create_timestamp
FROM indexes
WHERE index_uid = $1
FOR NO KEY UPDATE
