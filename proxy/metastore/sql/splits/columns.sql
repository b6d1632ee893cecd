-- Select list for the columns that override a split's document. Timestamps stay in binary format,
-- because converting them to seconds in SQL takes a tenth of the time of a long list.
split_state,
timestamp_send(update_timestamp)
|| timestamp_send(create_timestamp)
|| timestamp_send(COALESCE(publish_timestamp, '-infinity')) AS packed_timestamps,
index_uid,
COALESCE(delete_opstamp, 0) AS delete_opstamp
