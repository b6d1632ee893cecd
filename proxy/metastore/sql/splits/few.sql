-- A row for each split: the columns of `splits/list` if it is wanted, else NULL. A LIMIT is appended.
SELECT
    CASE
        WHEN :wanted THEN ROW(
            split_state,
            timestamp_send(update_timestamp)
            || timestamp_send(create_timestamp)
            || timestamp_send(COALESCE(publish_timestamp, '-infinity')),
            index_uid,
            COALESCE(delete_opstamp, 0),
            split_metadata_json
        )
    END
FROM splits
