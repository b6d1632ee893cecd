-- The transactions from $1 on that have written splits, and have committed.
SELECT DISTINCT xmin
FROM splits
WHERE age(xmin) BETWEEN 0 AND age(($1::bigint % 4294967296)::text::xid)
