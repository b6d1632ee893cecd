-- The total size of the JSON that a cache would hold. Reads both tables.
SELECT coalesce(sum(size_bytes), 0) AS size_bytes
FROM (
    SELECT octet_length(index_metadata_json) AS size_bytes FROM indexes
    UNION ALL
    SELECT octet_length(split_metadata_json) FROM splits WHERE split_state = 'Published'
) AS documents
