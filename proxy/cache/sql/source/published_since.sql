-- Whether any split that is still published was published after $1. Counting them keeps the planner
-- on the sync index: with EXISTS, it would scan the table in the hope of an early match.
SELECT count(*) > 0 AS has_published
FROM splits
WHERE
    update_timestamp > $1::timestamp
    AND coalesce(publish_timestamp, update_timestamp) > $1::timestamp
    AND split_state = 'Published'
