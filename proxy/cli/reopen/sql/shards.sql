-- List the shards of source $1 in all indexes.
SELECT
    index_uid, shard_id, leader_id, publish_position_inclusive AS position,
    starts_with(publish_position_inclusive, '~') AS is_finished
FROM shards
WHERE source_id = $1
