-- Delete the rows at the locations $1, which have the IDs $2. Their files stay in storage.
DELETE FROM splits
WHERE ctid = ANY($1::tid[]) AND split_id = ANY($2::text[])
