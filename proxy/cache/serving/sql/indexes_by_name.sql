-- SQLite: the row IDs of the indexes named in the JSON arrays :ids and :uids.
SELECT json_group_array(rowid)
FROM indexes
WHERE
    index_id IN (SELECT value FROM json_each(:ids))
    OR index_uid IN (SELECT value FROM json_each(:uids))
