-- Find the indexes that match patterns: exact IDs (?1), globs (?2), and globs to exclude (?3). SQLite.
SELECT *
FROM indexes
WHERE
    index_uid IN (
        SELECT index_uid FROM indexes WHERE index_id IN (SELECT value FROM json_each(?1))
        UNION ALL
        SELECT index_uid FROM json_each(?2) CROSS JOIN indexes ON index_id GLOB value
    )
    AND NOT EXISTS (SELECT 1 FROM json_each(?3) WHERE index_id GLOB value)
