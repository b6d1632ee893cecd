-- Count the documents in the splits at the locations $1, which have the IDs $2. Unlike a cast, the
-- pattern cannot fail on a malformed row.
SELECT coalesce(sum(substring(split_metadata_json FROM '"num_docs"\s*:\s*(\d+)')::numeric), 0)
FROM splits
WHERE ctid = ANY($1::tid[]) AND split_id = ANY($2::text[])
