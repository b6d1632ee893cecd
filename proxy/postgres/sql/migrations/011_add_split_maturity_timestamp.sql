-- Record when a split stops being eligible for merges. The epoch means that it is already mature.

-- The default has a time zone, so the session must use UTC, as for all of our statements.
ALTER TABLE splits ADD COLUMN maturity_timestamp timestamp DEFAULT to_timestamp(0);
