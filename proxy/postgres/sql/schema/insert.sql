-- Record an applied migration and its duration in nanoseconds.
INSERT INTO _sqlx_migrations (version, description, success, checksum, execution_time)
VALUES ($1, $2, true, $3, $4)
