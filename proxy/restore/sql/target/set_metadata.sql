-- Set the metadata of the index $1 to $2.
UPDATE indexes
SET index_metadata_json = $2
WHERE index_uid = $1 AND index_metadata_json <> $2
