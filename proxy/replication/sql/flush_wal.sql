-- Force an empty commit, so that a read-only primary sends its remaining WAL to the standbys.
SELECT
    CASE
        WHEN pg_is_in_recovery() THEN NULL
        WHEN pg_current_wal_insert_lsn() > pg_current_wal_flush_lsn() THEN pg_current_xact_id()
    END
