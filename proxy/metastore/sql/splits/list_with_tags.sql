-- Like splits/list, for tag filters that the node evaluates. The tags are sent as an extra first
-- line of the document, so that they count toward the batch size and padding rows omit them.
SELECT *, to_json(tags)::text || chr(10) || split_metadata_json AS tags_and_metadata
FROM splits
WHERE {conditions}
{order_by}
-- Prevents the expression above from being inlined and evaluated repeatedly.
OFFSET 0
