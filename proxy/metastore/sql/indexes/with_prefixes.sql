-- The IDs that start with one of some prefixes and match a condition, as an array. `~` sorts after
-- every character of an ID. The subqueries force one index scan per prefix, and hide the number of
-- prefixes, from which the planner would expect enough rows to JIT-compile the statement.
ARRAY(
    SELECT index_id::text
    FROM unnest((SELECT {prefixes}::text[])) AS prefix
    CROSS JOIN LATERAL (
        SELECT index_id
        FROM indexes
        WHERE index_id ~>=~ prefix AND index_id ~<~ (prefix || '~')
        OFFSET 0
    ) AS candidates
    WHERE {conditions}
)
