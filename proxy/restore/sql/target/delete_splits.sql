-- Delete the rows at the locations $1, which have the IDs $2, to make room for the file's version.
DELETE FROM splits
WHERE ctid = ANY($1::tid[]) AND split_id = ANY($2::text[])
