-- Assign shards to publish token $4, and return those that were acquired. If either the old or the
-- new token contains `/`, the new one wins. Otherwise both come from indexing plans, and the greater
-- one wins. Rows are locked in ID order to prevent deadlocks.
WITH locked AS (
    SELECT index_uid, source_id, shard_id
    FROM shards
    WHERE index_uid = $1 AND source_id = $2 AND shard_id = ANY ($3)
    ORDER BY shard_id
    FOR UPDATE
),
acquired AS (
    UPDATE shards
    SET publish_token = $4
    FROM locked
    WHERE
        shards.index_uid = locked.index_uid
        AND shards.source_id = locked.source_id
        AND shards.shard_id = locked.shard_id
        AND (
            position('/' IN $4::text) > 0
            OR coalesce(shards.publish_token, '') = ''
            OR position('/' IN shards.publish_token) > 0
            OR shards.publish_token <= $4
        )
    RETURNING shards.*
)
SELECT
    index_uid, source_id, shard_id, leader_id, shard_state::text, publish_position_inclusive,
    publish_token, doc_mapping_uid,
    floor(extract(epoch FROM update_timestamp))::bigint AS update_timestamp
FROM acquired
ORDER BY shard_id
