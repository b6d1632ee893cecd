"""The RPCs for index templates, which supply the config for automatically created indexes.

Templates are stored and returned exactly as received.
"""

from __future__ import annotations

from typing import Final, cast

import msgspec

from proxy import errors, ids
from proxy.metastore import documents
from proxy.metastore.batches import DocumentQuery, fetch_all
from proxy.metastore.documents import Fields, SmallCount
from proxy.metastore.index_metadata import FormatVersion
from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb

STRUCT_NAME: Final = "quickwit_config::index_template::IndexTemplate"


class _IndexTemplate(msgspec.Struct):
    """The fields of a template that the metastore uses."""

    version: FormatVersion
    template_id: str
    index_id_patterns: list[str]
    doc_mapping: Fields
    priority: SmallCount = 0


async def create_index_template(
    database: QueryRunner, request: pb.CreateIndexTemplateRequest
) -> None:
    """Create a template, or replace it if `overwrite` is set.

    Raises:
        AlreadyExists: The template ID is taken and `overwrite` is not set.
        JsonDeserializeError: The template is malformed.
        InvalidArgument: The template ID or a pattern is invalid.
    """
    template = documents.decode(request.index_template_json, _IndexTemplate, STRUCT_NAME)
    problem = _validation_error(template)
    if problem:
        raise errors.InvalidArgument(
            f"invalid index template `{template.template_id[: ids.MAX_ECHOED_CHARS]}`: `{problem}`"
        )
    patterns = [pattern.replace("*", "%") for pattern in template.index_id_patterns]
    included = [pattern for pattern in patterns if not pattern.startswith("-")]
    excluded = [pattern[1:] for pattern in patterns if pattern.startswith("-")]
    created = await database.fetchval(
        statement("templates/upsert" if request.overwrite else "templates/insert"),
        template.template_id,
        included,
        excluded,
        template.priority,
        request.index_template_json,
    )
    if created is None:
        raise errors.AlreadyExists(errors.index_template(template.template_id))


def _validation_error(template: _IndexTemplate) -> str | None:
    if not template.index_id_patterns:
        return "`index_id_patterns` must not be empty"
    if problem := ids.identifier_problem("template", template.template_id):
        return problem
    for pattern in template.index_id_patterns:
        min_length = ids.MIN_IDENTIFIER_CHARS
        if pattern.startswith("-"):
            # Quickwit counts the `-` of an exclusion toward the minimum length.
            min_length -= 1
        if problem := ids.index_pattern_problem(pattern.removeprefix("-"), min_length):
            return problem
    return None


async def get_index_template(
    database: QueryRunner, request: pb.GetIndexTemplateRequest
) -> pb.GetIndexTemplateResponse:
    """Return one template.

    Raises:
        NotFound: The template does not exist.
    """
    template_json = await database.fetchval(statement("templates/get"), request.template_id)
    if template_json is None:
        raise errors.NotFound(errors.index_template(request.template_id))
    return pb.GetIndexTemplateResponse(index_template_json=cast("str", template_json))


async def find_index_template_matches(
    database: QueryRunner, request: pb.FindIndexTemplateMatchesRequest, *, max_message_size: int
) -> pb.FindIndexTemplateMatchesResponse:
    """Find the template for each index ID, omitting IDs that have none.

    The highest priority wins, then the lowest template ID. As in Quickwit, `_` in a pattern matches
    any character, and an index ID is excluded only if it matches every negative pattern.
    """
    query = DocumentQuery(
        sql=statement("templates/find"),
        parameters=[list(request.index_ids)],
        columns="index_id, template_id",
        document="index_template_json",
    )
    response = pb.FindIndexTemplateMatchesResponse()
    for row in await fetch_all(database, query, max_message_size):
        response.matches.add(
            index_id=row["index_id"],
            template_id=row["template_id"],
            index_template_json=row["document"],
        )
    return response


async def list_index_templates(
    database: QueryRunner, request: pb.ListIndexTemplatesRequest, *, max_message_size: int
) -> pb.ListIndexTemplatesResponse:
    """List all templates in ID order."""
    query = DocumentQuery(
        sql=statement("templates/list"),
        parameters=[],
        columns="template_id",
        document="index_template_json",
    )
    rows = await fetch_all(database, query, max_message_size)
    return pb.ListIndexTemplatesResponse(index_templates_json=[row["document"] for row in rows])


async def delete_index_templates(
    database: QueryRunner, request: pb.DeleteIndexTemplatesRequest
) -> None:
    """Delete templates, ignoring unknown IDs."""
    await database.execute(statement("templates/delete"), list(request.template_ids))
