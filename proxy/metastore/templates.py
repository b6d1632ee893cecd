"""Index templates: the settings that a new index gets when its ID matches a pattern.

Facts: a template is stored as it was sent. Of the templates that match, the highest priority wins,
then the first ID. `_` in a pattern stands for any one character. With several negative patterns an
ID is excluded only if it matches all of them.
"""

from __future__ import annotations

from typing import Final

import msgspec

from proxy import errors, ids
from proxy.metastore import documents
from proxy.metastore.documents import Fields, SmallCount
from proxy.metastore.index_metadata import Version
from proxy.metastore.requests import statement
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb

STRUCT: Final = "quickwit_config::index_template::IndexTemplate"
# The answer repeats a template for each ID that it matches: more would fit into no message.
MAX_INDEX_IDS: Final = 10_000


class _IndexTemplate(msgspec.Struct):
    """What the metastore relies on in a template."""

    version: Version
    template_id: str
    index_id_patterns: list[str]
    doc_mapping: Fields
    priority: SmallCount = 0


async def create_index_template(db: Database, request: pb.CreateIndexTemplateRequest) -> None:
    """Store a template; with `overwrite` replace the one of that ID.

    `AlreadyExists(IndexTemplate)` without `overwrite`; `JsonDeserializeError` for a document that
    lacks what the metastore relies on; `InvalidArgument` for a bad ID or pattern.
    """
    template = documents.decode(request.index_template_json, _IndexTemplate, STRUCT)
    problem = _find_problem(template)
    if problem:
        raise errors.InvalidArgument(
            f"invalid index template `{template.template_id[:300]}`: `{problem}`"
        )
    patterns = [pattern.replace("*", "%") for pattern in template.index_id_patterns]
    created = await db.fetchval(
        statement("templates/upsert" if request.overwrite else "templates/insert"),
        template.template_id,
        [pattern for pattern in patterns if not pattern.startswith("-")],
        [pattern[1:] for pattern in patterns if pattern.startswith("-")],
        template.priority,
        request.index_template_json,
    )
    if created is None:
        raise errors.AlreadyExists(errors.index_template(template.template_id))


def _find_problem(template: _IndexTemplate) -> str | None:
    if not template.index_id_patterns:
        return "`index_id_patterns` must not be empty"
    problem = ids.identifier_problem("template", template.template_id)
    for pattern in template.index_id_patterns:
        # The `-` of an exclusion counts as one of the characters that an ID must have.
        shortest = 2 if pattern.startswith("-") else 3
        problem = problem or ids.index_pattern_problem(pattern.removeprefix("-"), shortest)
    return problem


async def get_index_template(
    db: Database, request: pb.GetIndexTemplateRequest
) -> pb.GetIndexTemplateResponse:
    """Return a template as it was sent. `NotFound(IndexTemplate)` if there is none of that ID."""
    text = await db.fetchval(statement("templates/get"), request.template_id)
    if text is None:
        raise errors.NotFound(errors.index_template(request.template_id))
    return pb.GetIndexTemplateResponse(index_template_json=text)


async def find_index_template_matches(
    db: Database, request: pb.FindIndexTemplateMatchesRequest
) -> pb.FindIndexTemplateMatchesResponse:
    """Return the template that applies to each index ID; IDs without one are left out.

    `InvalidArgument` for more than 10,000 IDs.
    """
    index_ids = list(request.index_ids)
    if len(index_ids) > MAX_INDEX_IDS:
        raise errors.InvalidArgument(
            f"field `index_ids` must have at most {MAX_INDEX_IDS} elements, got {len(index_ids)}"
        )
    rows = await db.fetch(statement("templates/find"), index_ids)
    return pb.FindIndexTemplateMatchesResponse(
        matches=[pb.IndexTemplateMatch(**dict(row)) for row in rows]
    )


async def list_index_templates(
    db: Database, request: pb.ListIndexTemplatesRequest
) -> pb.ListIndexTemplatesResponse:
    """Return all templates as they were sent, ordered by ID."""
    rows = await db.fetch(statement("templates/list"))
    return pb.ListIndexTemplatesResponse(
        index_templates_json=[row["index_template_json"] for row in rows]
    )


async def delete_index_templates(db: Database, request: pb.DeleteIndexTemplatesRequest) -> None:
    """Delete templates; unknown IDs do not matter."""
    await db.execute(statement("templates/delete"), list(request.template_ids))
