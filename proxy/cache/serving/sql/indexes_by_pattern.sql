-- SQLite: aggregate the indexes that satisfy the conditions from `_pattern_query`. Only those in
-- the JSON array :exact_ids, or that start with one of :prefixes, are examined. `~` sorts after every
-- character of an ID.
SELECT {aggregate}
FROM (
    SELECT indexes.rowid AS row_id, index_id
    FROM json_each(:exact_ids)
    CROSS JOIN indexes ON index_id = value
    UNION ALL
    SELECT indexes.rowid, index_id
    FROM json_each(:prefixes)
    CROSS JOIN indexes ON index_id >= value AND index_id < value || '~'
    WHERE {wildcards}
)
WHERE NOT ({excluded})
