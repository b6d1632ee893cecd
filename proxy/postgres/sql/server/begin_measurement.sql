-- Start the transaction that measures a new connection. A locked `kv` table must not fail the login.
BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY;
SET LOCAL lock_timeout = '100ms';
