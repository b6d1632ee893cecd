-- The versions of the indexes $1.
SELECT index_uid, {index_version} AS version, octet_length(index_metadata_json) AS size_bytes
FROM indexes
WHERE index_uid = ANY($1::text[])
