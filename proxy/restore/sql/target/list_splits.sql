-- The splits of the index $1 as TargetSplit records, in SQLite's order.
SELECT
    split_id,
    split_state,
    ctid,
    -- Unlike a cast to JSON, this cannot fail on a malformed row.
    coalesce(substring(left(split_part(split_metadata_json, '"num_docs"', 2), 18) FROM '[0-9]+')::bigint, 0),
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
