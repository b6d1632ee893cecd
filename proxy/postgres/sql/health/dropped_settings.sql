-- List the settings named in $1 that the server did not receive. $2 holds the requested values.
SELECT string_agg(requested.name, ', ' ORDER BY requested.name)
FROM unnest($1::text[], $2::text[]) AS requested (name, value)
LEFT JOIN pg_settings ON lower(pg_settings.name) = requested.name
WHERE
    current_setting(requested.name, true) IS DISTINCT FROM requested.value
    -- The server normalizes values, so a different spelling alone does not mean that one was lost.
    AND coalesce(pg_settings.source, 'default') NOT IN ('client', 'session')
