-- Get the highest opstamp of an index's delete tasks, or 0 if it has none.
SELECT coalesce(max(opstamp), 0)
FROM delete_tasks
WHERE index_uid = $1
