-- Have a read-only primary send the rest of its WAL to the standbys, by a commit that changes nothing.
SELECT
    CASE
        WHEN pg_is_in_recovery() THEN NULL
        WHEN pg_current_wal_insert_lsn() > pg_current_wal_flush_lsn() THEN pg_current_xact_id()
    END
