-- The rows of a backup table at the locations $1, which must come from the same snapshot.
SELECT {key} AS key, {index_uid} AS index_uid, to_json({table}.*) AS json, {revision} AS revision
FROM {table}
WHERE ctid = ANY($1::text[]::tid[])
