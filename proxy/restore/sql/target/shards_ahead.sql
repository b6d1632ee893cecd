-- The sources of the index $1 that have a shard further along than in $2, a JSON array of rows. In
-- byte order, end positions (`~`) follow all offsets.
SELECT DISTINCT source_id
FROM json_populate_recordset(NULL::shards, $2::text::json) AS saved
INNER JOIN shards AS stored USING (index_uid, source_id, shard_id)
WHERE index_uid = $1 AND stored.publish_position_inclusive > saved.publish_position_inclusive COLLATE "C"
