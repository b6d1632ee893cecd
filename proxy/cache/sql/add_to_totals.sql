-- Add the last ?1 splits to the totals. A trigger would make each insert three times as slow. SQLite.
INSERT INTO totals
SELECT index_uid, count(*), sum(size), sum(xmin)
FROM (SELECT index_uid, size, xmin FROM splits ORDER BY rowid DESC LIMIT ?1)
GROUP BY index_uid
ON CONFLICT (index_uid) DO UPDATE SET
    splits = splits + excluded.splits, size = size + excluded.size, xmin = xmin + excluded.xmin
