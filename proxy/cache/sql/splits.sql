-- Splits as the copy takes them. The first five columns are those of `splits/list` of the metastore.
SELECT
    split_state,
    timestamp_send(update_timestamp)
    || timestamp_send(create_timestamp)
    || timestamp_send(coalesce(publish_timestamp, '-infinity')) AS times,
    index_uid,
    coalesce(delete_opstamp, 0) AS delete_opstamp,
    CASE WHEN split_state = 'Published' THEN split_metadata_json END AS split_metadata_json,
    split_id,
    time_range_start,
    time_range_end,
    tags,
    split_size_bytes & 2147483647 AS size,
    xmin
FROM splits
