-- Check whether any incarnation of an index exists.
SELECT EXISTS (SELECT 1 FROM indexes WHERE index_id = $1)
