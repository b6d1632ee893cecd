-- Check whether a specific incarnation of an index exists.
SELECT EXISTS (SELECT 1 FROM indexes WHERE index_uid = $1)
