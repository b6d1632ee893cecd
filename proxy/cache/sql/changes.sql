-- The snapshot of this statement, and the rows that transactions from $3 on have written.
-- Returns no row while no such transaction has ended on server $1, with the table of splits $2.
-- $4: transactions whose rows the copy has. $5: the time at which the others began, at the earliest.
-- $6: the checksum of the copy's indexes. $7: how many rows to return at most.
WITH snapshot AS MATERIALIZED (
    SELECT
        pg_postmaster_start_time()::text AS server,
        'splits'::regclass::oid AS splits_table,
        pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS xmin,
        pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS xmax,
        -- Rows have the lower half of an ID. Ages compare also where that half has wrapped around.
        age(($3::bigint % 4294967296)::text::xid) AS oldest
),

-- On an idle database the one transaction since the last poll is a heartbeat: no table is read then.
written AS MATERIALIZED (
    SELECT FROM snapshot
    WHERE $6::bigint IS NULL OR xmax <> $3::bigint + 1 OR NOT EXISTS (
        SELECT FROM kv WHERE key = 'metastore-proxy/heartbeat' AND age(kv.xmin) = oldest
    )
),

changes_index AS MATERIALIZED (
    SELECT FROM pg_index
    WHERE indexrelid = to_regclass('metastore_proxy_splits_update_timestamp_idx') AND indisvalid
),

all_indexes AS MATERIALIZED (
    SELECT
        CASE
            WHEN EXISTS (TABLE written) THEN coalesce(bit_xor(hashtextextended(index_uid, 0)), 0)
            ELSE $6::bigint
        END AS checksum,
        array_agg(index_uid) FILTER (
            WHERE age(xmin) <= (SELECT oldest FROM snapshot) AND age(xmin) >= 0
            AND xmin NOT IN (SELECT unnest($4::xid[]))
        ) AS changed
    FROM indexes
    WHERE EXISTS (TABLE written)
)

SELECT
    server,
    splits_table,
    xmin,
    xmax,
    -- The time of the data, by its newest split or heartbeat. A clock cannot tell it: a standby may lag.
    CASE
        WHEN EXISTS (TABLE changes_index)
            THEN greatest(
                (
                    SELECT max(update_timestamp) FROM splits
                    WHERE update_timestamp <= CURRENT_TIMESTAMP AT TIME ZONE 'UTC'
                ),
                (
                    SELECT to_timestamp(substring(value FROM '"at" : (\d{1,10})')::bigint)
                    FROM kv WHERE key = 'metastore-proxy/heartbeat'
                ) AT TIME ZONE 'UTC'
            )
    END AS data_time,
    (SELECT checksum FROM all_indexes) AS checksum,
    EXISTS (TABLE changes_index) AS has_index,
    EXISTS (TABLE written) AS is_written,
    CASE
        WHEN $6::bigint IS DISTINCT FROM (SELECT checksum FROM all_indexes)
            THEN ARRAY(SELECT index_uid::text FROM indexes)
    END AS index_uids,
    ARRAY(
        SELECT found FROM (:indexes) AS found
        WHERE index_uid = ANY((SELECT changed FROM all_indexes)::text[])
        LIMIT (SELECT $7::bigint)
    ) AS indexes,
    -- With two bounds that the planner does not know it takes the index, and one plan for all values.
    ARRAY(
        SELECT found FROM (
            :splits
            WHERE
                EXISTS (TABLE written)
                AND update_timestamp BETWEEN (SELECT coalesce($5::timestamp, '-infinity'))
                AND (SELECT 'infinity'::timestamp)
                AND age(xmin) <= oldest AND age(xmin) >= 0
                AND xmin NOT IN (SELECT unnest($4::xid[]))
        ) AS found
        LIMIT (SELECT $7::bigint)
    ) AS splits,
    -- Last, so that it includes the work above.
    extract(EPOCH FROM clock_timestamp() - statement_timestamp())::float8 AS seconds
FROM snapshot
WHERE (server, splits_table, xmax) <> ($1::text, $2::oid, $3::bigint)
