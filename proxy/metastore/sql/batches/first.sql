-- Fetch the first rows of a query, using the plan for its full result. Given a plain LIMIT,
-- PostgreSQL may scan the whole table in the hope of finding enough rows early.
WITH result AS MATERIALIZED ({query})
SELECT * FROM result
LIMIT {limit}
