-- Publish staged splits $2, mark published splits $3 for deletion, and return both counts.
-- A trigger sets the publish timestamp. Rows are locked in ID order to prevent deadlocks.
WITH {checkpoint_update}
locked AS (
    SELECT split_id
    FROM {table}
    WHERE index_uid = $1 AND (split_id = ANY ($2) OR split_id = ANY ($3))
    ORDER BY split_id
    FOR UPDATE
),
published AS (
    UPDATE {table}
    SET split_state = 'Published', update_timestamp = current_timestamp AT TIME ZONE 'UTC'
    FROM locked
    WHERE
        {table}.split_id = locked.split_id
        AND {table}.split_id = ANY ($2)
        AND {table}.split_state = 'Staged'
    RETURNING {table}.split_id
),
marked AS (
    UPDATE {table}
    SET split_state = 'MarkedForDeletion', update_timestamp = current_timestamp AT TIME ZONE 'UTC'
    FROM locked
    WHERE
        {table}.split_id = locked.split_id
        AND {table}.split_id = ANY ($3)
        AND {table}.split_state = 'Published'
    RETURNING {table}.split_id
)
SELECT
    (SELECT count(*) FROM published) AS published,
    (SELECT count(*) FROM marked) AS marked
