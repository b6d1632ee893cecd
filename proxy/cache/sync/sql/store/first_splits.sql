-- The lowest split ID, or null, of each index in the JSON array :index_uids, as a JSON object.
SELECT json_group_object(value, (SELECT min(split_id) FROM splits WHERE index_uid = value))
FROM json_each(:index_uids)
