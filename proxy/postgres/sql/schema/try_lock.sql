-- Try to take the lock for required migrations, until the end of the transaction.
SELECT pg_try_advisory_xact_lock($1)
