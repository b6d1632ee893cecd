-- Add or replace the shards of the index $1 that are in $2, a JSON array of rows. The file's shards
-- can be older than its splits, so a row that is both newer and further along is kept. If $3 is
-- true, so is any row that is not behind. In byte order, end positions (`~`) follow all offsets.
INSERT INTO shards AS stored
SELECT * FROM json_populate_recordset(NULL::shards, $2::text::json) WHERE index_uid = $1
ON CONFLICT (index_uid, source_id, shard_id) DO UPDATE SET
    leader_id = excluded.leader_id,
    follower_id = excluded.follower_id,
    shard_state = excluded.shard_state,
    publish_position_inclusive = excluded.publish_position_inclusive,
    publish_token = excluded.publish_token,
    doc_mapping_uid = excluded.doc_mapping_uid,
    update_timestamp = excluded.update_timestamp
WHERE
    stored.publish_position_inclusive < excluded.publish_position_inclusive COLLATE "C"
    OR NOT ($3::boolean OR stored.update_timestamp > excluded.update_timestamp)
