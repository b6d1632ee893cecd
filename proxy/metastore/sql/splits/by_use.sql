-- Find which of splits $2 are in use, meaning staged or published, and which are marked for deletion.
SELECT
    array_agg(splits.split_id ORDER BY splits.split_id) FILTER (
        WHERE splits.split_state IN ('Staged', 'Published')
    ) AS in_use,
    array_agg(splits.split_id ORDER BY splits.split_id) FILTER (
        WHERE splits.split_state NOT IN ('Staged', 'Published')
    ) AS marked
FROM (SELECT DISTINCT unnest($2::text[]) AS split_id) AS requested
INNER JOIN {table} AS splits ON splits.index_uid = $1 AND splits.split_id = requested.split_id
