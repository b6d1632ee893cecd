-- Check for the migrations table. CREATE TABLE IF NOT EXISTS would require more privileges.
SELECT to_regclass('_sqlx_migrations') IS NOT NULL
