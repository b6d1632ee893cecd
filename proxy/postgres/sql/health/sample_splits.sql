-- Read about 200 random pages of `splits`, and fail if they take more than 2.5 ms each.
-- The statements share a transaction.
SET LOCAL statement_timeout = '500ms';
SELECT count(*)
FROM splits TABLESAMPLE SYSTEM (100.0 * 200 / greatest(200, pg_relation_size('splits') / 8192));
