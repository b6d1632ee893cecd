-- SQLite: the document IDs and sizes of the splits that overlap the window from :start to :end.
-- Reads only the covering index `splits_by_time`. A tag condition may be appended.
--
-- `durations` is a skip scan over the few distinct values of `max_duration` in each index. For each
-- of them, the matching splits lie in a narrow range of `range_end`, so the cost depends on the size
-- of the result rather than the size of the index.
WITH RECURSIVE durations (index_uid, max_duration) AS (
    SELECT value, (SELECT min(max_duration) FROM splits WHERE index_uid = value)
    FROM json_each(:index_uids)
    UNION ALL
    SELECT
        durations.index_uid,
        (
            SELECT min(splits.max_duration)
            FROM splits
            WHERE
                splits.index_uid = durations.index_uid
                AND splits.max_duration > durations.max_duration
        )
    FROM durations
    WHERE durations.max_duration IS NOT NULL
)

SELECT json_group_array(document_id), json_group_array(document_size)
FROM durations
CROSS JOIN splits INDEXED BY splits_by_time USING (index_uid, max_duration)
WHERE
    range_end BETWEEN :start AND :end + durations.max_duration
    AND range_start <= :end
