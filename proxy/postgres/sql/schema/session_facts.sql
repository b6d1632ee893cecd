-- Tell which database this is, and whether its server is a standby.
SELECT
    current_database()::text AS database,
    pg_is_in_recovery() AS is_standby
