-- Whether the index $1 has data. A shard that has not reached its end can hold acknowledged documents.
SELECT
    EXISTS (SELECT FROM splits WHERE index_uid = $1) AS has_splits,
    EXISTS (
        SELECT FROM shards WHERE index_uid = $1 AND NOT starts_with(publish_position_inclusive, '~')
    ) AS has_unindexed_shards,
    EXISTS (SELECT FROM metrics_splits WHERE index_uid = $1)
    OR EXISTS (SELECT FROM sketch_splits WHERE index_uid = $1) AS has_metrics_splits
