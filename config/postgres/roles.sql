-- Creates the metastore database and three unprivileged roles:
--
--   quickwit_owner  owns the tables; used by `metastore-proxy migrate` and `restore`
--   quickwit_rw     reads and writes rows but cannot alter tables; used by primary nodes and
--                   `metastore-proxy heartbeat`
--   quickwit_ro     reads rows; used by replica nodes, whose caches also back up `shards`,
--                   `delete_tasks`, `index_templates` and `kv`
--
-- Run with psql 15 or newer on the primary, as a superuser or as a managed service's administrator
-- (with CREATEROLE and CREATEDB):
--
--   OWNER_PASSWORD=... READ_WRITE_PASSWORD=... READ_ONLY_PASSWORD=... \
--     psql -h primary -d postgres -f roles.sql
--
-- The script never revokes privileges; see revoke_public.sql for that. Rerunning it only updates the
-- passwords whose variables are set.
--
-- METASTORE_DATABASE defaults to `quickwit`. If Quickwit has already created the tables, set
-- METASTORE_OWNER to the role that owns them. That role's password is left unchanged.

\set ON_ERROR_STOP on
-- Start with empty values, which are kept for environment variables that are not set.
\set database
\set owner
\set owner_password
\set read_write_password
\set read_only_password
\getenv database METASTORE_DATABASE
\getenv owner METASTORE_OWNER
\getenv owner_password OWNER_PASSWORD
\getenv read_write_password READ_WRITE_PASSWORD
\getenv read_only_password READ_ONLY_PASSWORD
-- Treat empty variables as unset.
SELECT coalesce(nullif(:'database', ''), 'quickwit') AS database,
    coalesce(nullif(:'owner', ''), 'quickwit_owner') AS owner,
    nullif(:'owner_password', '') AS owner_password,
    nullif(:'read_write_password', '') AS read_write_password,
    nullif(:'read_only_password', '') AS read_only_password
\gset

SELECT EXISTS (SELECT FROM pg_database WHERE datname = :'database') AS has_database,
    :'owner' = 'quickwit_owner'
    OR NOT EXISTS (SELECT FROM pg_roles WHERE rolname = :'owner') AS manages_owner
\gset

\if :has_database
\connect :"database"
-- Fail before making any changes if another role owns the tables.
SELECT format(
    'DO $do$ BEGIN RAISE EXCEPTION USING MESSAGE = %L; END $do$',
    format(
        'the tables in database "%s" belong to "%s": set METASTORE_OWNER=%s and run this again',
        :'database', tableowner, tableowner
    )
)
FROM pg_tables
WHERE schemaname = 'public' AND tablename = '_sqlx_migrations' AND tableowner <> :'owner'
\gexec
\endif

SELECT format('CREATE ROLE %I LOGIN', name)
FROM unnest(ARRAY[:'owner', 'quickwit_rw', 'quickwit_ro']) AS name
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = name)
\gexec

\if :{?read_write_password}
ALTER ROLE quickwit_rw PASSWORD :'read_write_password';
\endif
\if :{?read_only_password}
ALTER ROLE quickwit_ro PASSWORD :'read_only_password';
\endif
\if :manages_owner
\if :{?owner_password}
ALTER ROLE :"owner" PASSWORD :'owner_password';
\endif
\endif

-- A non-superuser must be a member of a role to act on its behalf.
SELECT format('GRANT %I TO CURRENT_USER', :'owner')
WHERE NOT pg_has_role(:'owner', 'USAGE')
\gexec

\if :has_database
\else
-- The C locale makes index order independent of the C library, which may differ on a standby.
CREATE DATABASE :"database" OWNER :"owner" TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C';
\connect :"database"
\endif

GRANT CONNECT ON DATABASE :"database" TO :"owner", quickwit_rw, quickwit_ro;
GRANT USAGE, CREATE ON SCHEMA public TO :"owner";
GRANT USAGE ON SCHEMA public TO quickwit_rw, quickwit_ro;

-- Grant access to the owner's existing objects, and to those that future migrations create.
SELECT format('GRANT %s ON TABLE public.%I TO %I', privileges, tablename, role)
FROM pg_tables,
    (VALUES ('SELECT, INSERT, UPDATE, DELETE', 'quickwit_rw'), ('SELECT', 'quickwit_ro'))
        AS grants (privileges, role)
WHERE schemaname = 'public' AND tableowner = :'owner'
UNION ALL
SELECT format('GRANT USAGE ON SEQUENCE public.%I TO quickwit_rw', sequencename)
FROM pg_sequences
WHERE schemaname = 'public' AND sequenceowner = :'owner'
\gexec
ALTER DEFAULT PRIVILEGES FOR ROLE :"owner" IN SCHEMA public
GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO quickwit_rw;
ALTER DEFAULT PRIVILEGES FOR ROLE :"owner" IN SCHEMA public GRANT USAGE ON SEQUENCES TO quickwit_rw;
ALTER DEFAULT PRIVILEGES FOR ROLE :"owner" IN SCHEMA public GRANT SELECT ON TABLES TO quickwit_ro;
