-- Add or replace the shards in $1, a JSON array of rows.
INSERT INTO shards
SELECT * FROM json_populate_recordset(NULL::shards, $1::text::json)
ON CONFLICT (index_uid, source_id, shard_id) DO UPDATE SET
    leader_id = excluded.leader_id,
    follower_id = excluded.follower_id,
    shard_state = excluded.shard_state,
    publish_position_inclusive = excluded.publish_position_inclusive,
    publish_token = excluded.publish_token,
    doc_mapping_uid = excluded.doc_mapping_uid,
    update_timestamp = excluded.update_timestamp
