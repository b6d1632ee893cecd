-- Find the splits of some indexes by their time range. SQLite.
-- An index has few different values of `reach`; each is found by the one before it.
WITH RECURSIVE searched (index_uid, reach) AS (
    SELECT value, (SELECT min(reach) FROM splits WHERE index_uid = value)
    FROM json_each(?1)
    UNION
    SELECT
        searched.index_uid,
        (
            SELECT min(splits.reach)
            FROM splits
            WHERE splits.index_uid = searched.index_uid AND splits.reach > searched.reach
        )
    FROM searched
    WHERE searched.reach IS NOT NULL
)

SELECT split_json, tags
FROM searched
CROSS JOIN splits
    ON splits.index_uid = searched.index_uid AND splits.reach = searched.reach
WHERE :wanted
