-- Mark the splits at the locations $1, which have the IDs $2. The janitor's grace period starts now.
-- As in a merge, `publish_timestamp` says when they were replaced: by $3, the file's last sync.
UPDATE splits SET
    split_state = 'MarkedForDeletion',
    publish_timestamp = $3,
    update_timestamp = statement_timestamp() AT TIME ZONE 'UTC'
WHERE ctid = ANY($1::tid[]) AND split_id = ANY($2::text[])
