-- The time of the latest merge in the index $1 whose output is still published. A merge gives its
-- inputs and its output the same `publish_timestamp`.
SELECT coalesce(max(publish_timestamp), '-infinity')
FROM (
    SELECT publish_timestamp FROM splits WHERE index_uid = $1 AND split_state <> 'Published'
    INTERSECT
    SELECT publish_timestamp FROM splits WHERE index_uid = $1 AND split_state = 'Published'
) AS merges
