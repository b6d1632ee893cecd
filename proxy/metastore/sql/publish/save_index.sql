-- A checkpoint update: replace the index's metadata with $4.
saved_index AS (
    UPDATE indexes SET index_metadata_json = $4 WHERE index_uid = $1
),
