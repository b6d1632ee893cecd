-- SQLite: the splits that overlap the window from :start to :end, in the order of the covering index
-- `splits_by_time`, which is all that this reads. The caller appends the lower bound of `range_end`.
--
-- `runs` is a skip scan over the few distinct values of `max_duration` in each index. For each of
-- them, the matching splits lie in a narrow range of `range_end`, so the cost depends on the size of
-- the result rather than the size of the index. The first run resumes at a cursor.
--
-- The order comes from the queue of `runs` and from the index. An outer ORDER BY would sort all rows.
WITH RECURSIVE runs (index_uid, max_duration, after_end, after_start, after_id) AS (
    SELECT :after_uid, :after_duration, :after_end, :after_start, :after_id
    UNION ALL
    SELECT value, 0, :start, -1e999, 0
    FROM json_each(:index_uids)
    WHERE value > :after_uid
    UNION ALL
    SELECT
        runs.index_uid,
        (
            SELECT min(splits.max_duration)
            FROM splits
            WHERE splits.index_uid = runs.index_uid AND splits.max_duration > runs.max_duration
        ),
        :start,
        -1e999,
        0
    FROM runs
    WHERE runs.max_duration IS NOT NULL
    ORDER BY 1
    -- Without a limit, SQLite 3.40 considers the order superfluous and ignores it.
    LIMIT -1
)

SELECT {columns}
FROM runs
CROSS JOIN splits INDEXED BY splits_by_time USING (index_uid, max_duration)
WHERE range_end <= :end + runs.max_duration AND range_start <= :end
