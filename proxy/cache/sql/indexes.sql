-- Indexes as the copy takes them: the columns of `indexes/list` of the metastore, and who wrote them.
SELECT
    index_uid,
    index_id,
    index_metadata_json,
    floor(extract(EPOCH FROM create_timestamp))::bigint AS create_timestamp,
    xmin
FROM indexes
