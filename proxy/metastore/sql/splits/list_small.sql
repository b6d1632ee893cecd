-- Return the first splits of some indexes, with the document only for those that match a query.
-- The filters are not in the WHERE clause, so the work is limited and one plan suits all values.
SELECT
    {columns},
    CASE
        WHEN octet_length(split_metadata_json) <= {max_document_bytes} AND {conditions}
            THEN split_metadata_json
    END AS split_metadata_json,
    octet_length(split_metadata_json) > {max_document_bytes} AS is_oversized
FROM splits
WHERE {index_condition}
-- Without an order, PostgreSQL may scan the whole table for the first rows of an index.
ORDER BY index_uid, split_id
LIMIT {limit}::bigint
