-- Mark the splits at the locations $1, which have the IDs $2. The janitor's grace period starts now.
UPDATE splits SET
    split_state = 'MarkedForDeletion',
    update_timestamp = statement_timestamp() AT TIME ZONE 'UTC'
WHERE ctid = ANY($1::tid[]) AND split_id = ANY($2::text[])
