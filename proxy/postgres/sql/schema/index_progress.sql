-- Return the progress of building the index named $1. Each phase counts either tuples or blocks.
SELECT
    phase,
    CASE WHEN tuples_total > 0 THEN tuples_done ELSE blocks_done END AS completed,
    CASE WHEN tuples_total > 0 THEN tuples_total ELSE nullif(blocks_total, 0) END AS total
FROM pg_stat_progress_create_index
WHERE datname = current_database() AND index_relid = to_regclass($1)
