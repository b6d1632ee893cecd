-- A checkpoint update: advance shards $5 of source $4 to positions $6 at time $7, closing those that
-- have reached their end.
advanced_shards AS (
    UPDATE shards SET
        publish_position_inclusive = reached.position,
        shard_state = CASE
            WHEN starts_with(reached.position, '~') THEN 'closed'::shard_state
            ELSE shards.shard_state
        END,
        update_timestamp = to_timestamp($7) AT TIME ZONE 'UTC'
    FROM unnest($5::text[], $6::text[]) AS reached (shard_id, position)
    WHERE
        shards.index_uid = $1
        AND shards.source_id = $4
        AND shards.shard_id = reached.shard_id
),
