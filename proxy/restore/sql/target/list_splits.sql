-- The splits of the index $1 as TargetSplit records, in SQLite's order.
SELECT
    split_id,
    split_state,
    ctid,
    time_range_end,
    create_timestamp,
    update_timestamp,
    -- Old Quickwit versions did not record when a split was published.
    coalesce(
        publish_timestamp,
        CASE WHEN split_state = 'Published' THEN update_timestamp ELSE '-infinity' END
    )
FROM splits
WHERE index_uid = $1
ORDER BY split_id COLLATE "C"
