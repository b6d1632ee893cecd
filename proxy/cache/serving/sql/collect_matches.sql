-- SQLite: the number of splits in a page, and the document IDs and sizes of those whose tags match.
SELECT
    count(*),
    json_group_array(document_id) FILTER (WHERE is_match),
    json_group_array(document_size) FILTER (WHERE is_match)
FROM ({splits})
