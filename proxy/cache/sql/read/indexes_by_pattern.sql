-- SQLite: the row IDs of the indexes that match an included glob and no excluded glob.
-- :included is a JSON object that maps each glob to its literal prefix, which narrows the scan.
-- :excluded is a JSON array.
-- LIMIT -1 keeps the exclusions out of the subquery, where they would run for every matching glob.
SELECT json_group_array(row_id)
FROM (
    SELECT DISTINCT indexes.rowid AS row_id, index_id
    FROM json_each(:included) AS included
    CROSS JOIN indexes
        ON index_id BETWEEN included.value AND included.value || char(0x10FFFF)
    WHERE index_id GLOB included.key
    LIMIT -1
)
WHERE NOT EXISTS (SELECT 1 FROM json_each(:excluded) WHERE index_id GLOB value)
