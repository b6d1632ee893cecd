-- Create the index with the UID $1 and the ID $2, as of Unix time $3.
INSERT INTO indexes (index_uid, index_id, index_metadata_json, create_timestamp)
VALUES ($1, $2, '', to_timestamp($3::bigint) AT TIME ZONE 'UTC')
