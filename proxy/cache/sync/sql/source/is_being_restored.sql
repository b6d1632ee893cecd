-- Whether `splits` is a table without a primary key, in which every lookup would be a full scan.
SELECT relkind = 'r' AND NOT EXISTS (
    SELECT FROM pg_index WHERE indrelid = pg_class.oid AND indisprimary
) AS is_being_restored
FROM pg_class
WHERE oid = 'splits'::regclass
