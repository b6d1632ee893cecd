-- Create the index with the UID $1, the ID $2 and the metadata $3, as of Unix time $4.
INSERT INTO indexes (index_uid, index_id, index_metadata_json, create_timestamp)
VALUES ($1, $2, $3, to_timestamp($4::bigint) AT TIME ZONE 'UTC')
