-- Configure a sync transaction. The settings are local so that they also work through PgBouncer.

-- A statement that times out only in the client would keep running on the server.
SET LOCAL statement_timeout = '25s';
-- A frozen node must not hold its table locks indefinitely.
SET LOCAL idle_in_transaction_session_timeout = '60s';
-- Shorter than the default deadlock_timeout, so that a deadlock aborts sync, not a migration.
SET LOCAL lock_timeout = '700ms';
-- Compiling or planning these statements takes longer than running them.
SET LOCAL jit = off;
SET LOCAL plan_cache_mode = force_generic_plan;
-- With this, ORDER BY split_id selects the primary key. The planner would otherwise assume an index
-- of average size, and might read all splits of a huge one for every page.
SET LOCAL enable_sort = off;
-- Rows that a policy hides would look deleted. This makes the query at the end fail instead.
SET LOCAL row_security = off;
-- The CPU budget cannot account for parallel workers.
SET LOCAL max_parallel_workers_per_gather = 0;

-- Lock before taking the snapshot: a snapshot that predates a rewriting ALTER TABLE sees an empty
-- table. This lock mode works on a standby and needs only the SELECT privilege.
LOCK indexes, splits IN ACCESS SHARE MODE;
SELECT FROM indexes, splits WHERE FALSE;
