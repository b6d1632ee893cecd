-- Try to take the lock for deferred migrations, until the end of the transaction.
SELECT pg_try_advisory_xact_lock($1, $2)
