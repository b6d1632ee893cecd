-- Creates the role and slot for streaming replication. Not needed on managed PostgreSQL services.
--
--   REPLICATION_PASSWORD=... psql -h primary -d postgres -f replication.sql
--
-- Run with psql 15 or newer on the primary as a superuser, once per standby, each time with a different
-- REPLICATION_SLOT (default: replica_1). Rerunning it only updates the password and recreates an
-- invalidated slot.

\set ON_ERROR_STOP on
-- Start with empty values, which are kept for environment variables that are not set.
\set slot
\set password
\getenv slot REPLICATION_SLOT
\getenv password REPLICATION_PASSWORD
-- Treat empty variables as unset.
SELECT coalesce(nullif(:'slot', ''), 'replica_1') AS slot, nullif(:'password', '') AS password
\gset

-- The role has no database privileges, but the WAL that it receives contains all data.
SELECT 'CREATE ROLE quickwit_replication LOGIN REPLICATION NOSUPERUSER NOCREATEDB NOCREATEROLE'
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = 'quickwit_replication')
\gexec
\if :{?password}
ALTER ROLE quickwit_replication PASSWORD :'password';
\endif

-- Drop the slot if max_slot_wal_keep_size has invalidated it. Since PostgreSQL 18, such a slot cannot
-- even be used for a new base backup.
SELECT pg_drop_replication_slot(slot_name) AS dropped
FROM pg_replication_slots WHERE slot_name = :'slot' AND wal_status = 'lost' AND NOT active;

-- The slot starts retaining WAL when the standby first connects.
SELECT pg_create_physical_replication_slot(:'slot') AS slot
WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = :'slot');
