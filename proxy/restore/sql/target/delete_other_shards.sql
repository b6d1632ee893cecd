-- Delete the shards of the index $1 that are not in $2, a JSON array of rows. Those updated after $3
-- are kept, because an ingester drops the documents of a shard that the metastore does not list.
DELETE FROM shards
WHERE
    index_uid = $1
    AND update_timestamp <= $3
    AND (source_id, shard_id) NOT IN (
        SELECT source_id, shard_id FROM json_populate_recordset(NULL::shards, $2::text::json)
    )
