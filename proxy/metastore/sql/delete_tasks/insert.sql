-- Create a delete task. The database assigns its opstamp and timestamp.
INSERT INTO delete_tasks (index_uid, delete_query_json)
VALUES ($1, $2)
RETURNING opstamp, floor(extract(epoch FROM create_timestamp))::bigint AS create_timestamp
