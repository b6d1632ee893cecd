-- Fetch the first rows of a query. MATERIALIZED selects the plan for the full result. Without it,
-- PostgreSQL may scan the whole table in the hope of finding enough rows early.
WITH result AS {materialization} ({query})
SELECT * FROM result
LIMIT {limit}::bigint
