-- Find the indexes of the copy that are not among those of the database (?1). SQLite.
SELECT index_uid FROM indexes
UNION
SELECT index_uid FROM totals
EXCEPT
SELECT value FROM json_each(?1)
