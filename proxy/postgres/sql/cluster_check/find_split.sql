-- Look for the split $2 of the index $1, and for that index.
SELECT
    (SELECT split_state FROM splits WHERE index_uid = $1::text AND split_id = $2::text) AS state,
    EXISTS (SELECT FROM indexes WHERE index_uid = $1::text) AS has_index,
    extract(EPOCH FROM clock_timestamp())::float8 AS clock
