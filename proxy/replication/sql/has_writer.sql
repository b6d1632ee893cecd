-- Check whether a primary node, ours or Quickwit's, is connected. $1 is their application name.
SELECT EXISTS (
    SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name = $1
)
