-- Compare the delete tasks of the index $1 with $2, a JSON array of rows. $3 is NULL or an index
-- whose tasks are about to be deleted. See DeleteTaskClashes.
WITH saved AS (
    SELECT * FROM json_populate_recordset(NULL::delete_tasks, $2::text::json)
)

SELECT
    ARRAY(
        SELECT opstamp
        FROM saved
        INNER JOIN delete_tasks AS stored USING (opstamp)
        WHERE
            (stored.index_uid, stored.delete_query_json) <> (saved.index_uid, saved.delete_query_json)
            AND stored.index_uid IS DISTINCT FROM $3::text
        ORDER BY opstamp
    ) AS reused,
    ARRAY(
        SELECT opstamp
        FROM delete_tasks
        WHERE
            index_uid = $1
            AND (opstamp, delete_query_json) NOT IN (SELECT opstamp, delete_query_json FROM saved)
        ORDER BY opstamp
    ) AS newer
