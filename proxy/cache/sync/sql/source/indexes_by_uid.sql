-- The metadata of the indexes $1.
SELECT
    index_uid,
    index_id,
    index_metadata_json,
    floor(extract(EPOCH FROM create_timestamp))::bigint AS create_timestamp,
    {index_version} AS version
FROM indexes
WHERE index_uid = ANY($1::text[])
