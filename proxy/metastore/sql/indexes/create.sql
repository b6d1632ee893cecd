-- Create an index with the default creation time. Returns no row if the ID is taken.
INSERT INTO indexes (index_uid, index_id, index_metadata_json)
VALUES ($1, $2, $3)
ON CONFLICT DO NOTHING
RETURNING 1 AS created
