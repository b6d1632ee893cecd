-- Find which of splits $2 cannot be deleted because they are staged or published.
SELECT
    array_agg(splits.split_id ORDER BY splits.split_id) FILTER (
        WHERE splits.split_state IN ('Staged', 'Published')
    )
FROM (SELECT DISTINCT unnest($2::text[]) AS split_id) AS requested
INNER JOIN {table} AS splits ON splits.index_uid = $1 AND splits.split_id = requested.split_id
