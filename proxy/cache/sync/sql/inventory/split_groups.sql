-- The `SplitGroup`s of the cached splits among the JSON keys in :keys, as JSON.
-- Each LIMIT keeps SQLite from inlining its subquery, which would parse a document for every use.
WITH parsed AS (
    SELECT
        index_uid,
        -- The columns are also set for a malformed split. A missing bound is infinite.
        typeof(range_start) = 'integer' AND typeof(range_end) = 'integer' AS is_timed,
        min(range_start, range_end) AS first_second,
        max(range_start, range_end) AS last_second,
        CASE WHEN json_valid(CAST(document AS TEXT)) THEN json_extract(
            CAST(document AS TEXT),
            '$.num_docs', '$.source_id', '$.num_merge_ops', '$.delete_opstamp', '$.publish_timestamp'
        ) END AS fields
    FROM json_each(:keys) AS requested
    CROSS JOIN splits
        ON index_uid = json_extract(requested.value, '$.index_uid')
        AND split_id = json_extract(requested.value, '$.split_id')
    LEFT JOIN documents USING (document_id)
    LIMIT -1
),
described AS (
    SELECT
        *,
        CASE
            WHEN json_type(fields, '$[0]') = 'integer' AND json_extract(fields, '$[0]') >= 0
            THEN json_extract(fields, '$[0]')
        END AS num_docs,
        -- No valid source ID is longer.
        hex(substr(CAST(json_extract(fields, '$[1]') AS BLOB), 1, 255)) AS source_hex,
        -- A delete task leaves no other trace, although new splits also get the latest opstamp.
        fields IS NULL
            OR coalesce(json_extract(fields, '$[2]'), 0) <> 0
            OR coalesce(json_extract(fields, '$[3]'), 0) <> 0 AS may_replace_others,
        CAST(json_extract(fields, '$[4]') AS INTEGER) AS published_at
    FROM parsed
    LIMIT -1
)
SELECT json_group_array(json(split_group))
FROM (
    SELECT json_array(
        index_uid,
        source_hex,
        may_replace_others,
        count(*),
        -- Unlike sum(), total() cannot overflow.
        CAST(total(num_docs) AS INTEGER),
        count(*) - count(num_docs),
        min(CASE WHEN is_timed THEN first_second END),
        max(CASE WHEN is_timed THEN last_second END),
        sum(NOT is_timed),
        min(CASE WHEN NOT is_timed THEN published_at END),
        max(CASE WHEN NOT is_timed THEN published_at END)
    ) AS split_group
    FROM described
    GROUP BY index_uid, source_hex, may_replace_others
)
