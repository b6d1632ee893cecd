-- Keep the transaction to one process, so that its duration is also its cost, and limit that.
SET LOCAL max_parallel_workers_per_gather = 0;
SET LOCAL statement_timeout = '60s';
