-- Find the template for each index ID, by highest priority and then lowest template ID.
-- NOT LIKE ANY excludes an index ID only if it matches every negative pattern, as in Quickwit.
SELECT DISTINCT ON (requested.index_id)
    requested.index_id,
    index_templates.template_id,
    index_templates.index_template_json
FROM unnest($1::text[]) AS requested (index_id)
INNER JOIN index_templates
    ON
        requested.index_id LIKE ANY (index_templates.positive_index_id_patterns)
        AND (
            cardinality(index_templates.negative_index_id_patterns) = 0
            OR requested.index_id NOT LIKE ANY (index_templates.negative_index_id_patterns)
        )
ORDER BY requested.index_id, index_templates.priority DESC, index_templates.template_id
