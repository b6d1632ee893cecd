-- The latest split timestamp that is not in the future, and the splits staged in the hour before it.
-- Older staged splits have been abandoned, and can be numerous.
WITH latest AS MATERIALIZED (
    SELECT coalesce(max(update_timestamp), 'epoch') AS watermark
    FROM splits
    WHERE update_timestamp BETWEEN 'epoch' AND statement_timestamp() AT TIME ZONE 'UTC'
)

SELECT latest.watermark, staged.update_timestamp, staged.row_count
FROM latest
LEFT JOIN (
    SELECT update_timestamp, count(*) AS row_count
    FROM splits
    WHERE
        {is_staged}
        AND update_timestamp BETWEEN (TABLE latest) - interval '1 hour' AND (TABLE latest)
    GROUP BY update_timestamp
) AS staged ON TRUE
