-- Fail if row-level security hides migrations, even behind a pooler. The statements share a transaction.
SET LOCAL row_security = off;
SELECT FROM _sqlx_migrations LIMIT 0;
