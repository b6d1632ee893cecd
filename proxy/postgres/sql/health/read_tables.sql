-- Fail unless a search could read its tables right now. The statements share a transaction.
-- The timeout is below the default deadlock_timeout, so that a deadlock never aborts a migration.
SET LOCAL lock_timeout = '500ms';
SELECT FROM indexes, splits LIMIT 0;
