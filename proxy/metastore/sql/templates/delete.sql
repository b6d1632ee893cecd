-- Delete index templates, ignoring unknown IDs.
DELETE FROM index_templates WHERE template_id = ANY ($1)
