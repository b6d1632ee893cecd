-- Count the published splits of the indexes $1. Quickwit's idx_splits_stats covers this query.
SELECT
    requested.index_uid,
    (
        SELECT count(*)
        FROM splits
        WHERE index_uid = requested.index_uid AND split_state = 'Published'
    ) AS row_count
FROM unnest($1::text[]) AS requested (index_uid)
