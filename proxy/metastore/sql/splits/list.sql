-- List the splits that match a query. The enclosing statement selects the columns.
SELECT *
FROM splits
WHERE {conditions}
{order_by}
{pagination}
