-- Publish splits $2 and mark splits $3 for deletion. If any split is missing or in the wrong state,
-- change no split and return the offending IDs. The caller then rolls back the checkpoint update.
-- See mark.sql for the planner workarounds.
WITH {checkpoint_update}
locked AS MATERIALIZED (
    -- Lock in ID order, so that overlapping requests cannot deadlock.
    SELECT ARRAY[splits.index_uid] AS index_uids, splits.split_id, splits.split_state
    FROM (SELECT DISTINCT unnest($2::text[] || $3::text[]) AS split_id) AS requested
    INNER JOIN splits ON splits.index_uid = $1 AND splits.split_id = requested.split_id
    ORDER BY splits.split_id
    LIMIT cardinality($2::text[] || $3::text[])
    FOR UPDATE OF splits
),
expected AS (
    SELECT split_id, 'Staged' AS split_state FROM unnest($2::text[]) AS staged (split_id)
    UNION
    SELECT split_id, 'Published' FROM unnest($3::text[]) AS replaced (split_id)
),
compared AS MATERIALIZED (
    SELECT
        expected.split_id,
        expected.split_state AS expected_state,
        locked.split_state AS actual_state
    FROM expected LEFT JOIN locked USING (split_id)
),
changed AS (
    UPDATE splits SET
        split_state = CASE locked.split_state
            WHEN 'Staged' THEN 'Published'
            ELSE 'MarkedForDeletion'
        END,
        update_timestamp = CURRENT_TIMESTAMP AT TIME ZONE 'UTC',
        publish_timestamp = CURRENT_TIMESTAMP AT TIME ZONE 'UTC'
    FROM locked
    WHERE
        splits.index_uid = ANY(locked.index_uids)
        AND splits.split_id = locked.split_id
        AND NOT EXISTS (
            SELECT 1 FROM compared WHERE actual_state IS DISTINCT FROM expected_state
        )
)
SELECT
    array_agg(split_id ORDER BY split_id) FILTER (WHERE actual_state IS NULL) AS missing,
    array_agg(split_id ORDER BY split_id) FILTER (
        WHERE expected_state = 'Staged' AND actual_state <> 'Staged'
    ) AS not_staged,
    array_agg(split_id ORDER BY split_id) FILTER (
        WHERE expected_state = 'Published' AND actual_state <> 'Published'
    ) AS not_published
FROM compared
