"""Builds the request of the `call` command from its JSON argument and its options."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final

import click
import msgspec
from google.protobuf.message import Message

from proxy.cli.call.messages import (
    JsonObject,
    message_from_json,
    message_to_json,
    reject_repeated_keys,
)
from proxy.client.arguments import index_key, index_patterns, split_query
from proxy.errors import InvalidArgument
from proxy.ids import index_id_of
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import Rpc

# The fields of a request that `--index` can set.
_INDEX_FIELDS: Final = frozenset({"index_id_patterns", "index_uid", "query_json"})


@dataclass(frozen=True)
class SplitOptions:
    """The command-line options that filter splits."""

    states: tuple[str, ...] = ()
    since: datetime | None = None
    until: datetime | None = None
    tags: tuple[str, ...] = ()
    limit: int | None = None


def build_request(
    rpc: Rpc, request_json: str, indexes: Sequence[str], splits: SplitOptions
) -> Message:
    """Build a request from the command line, except for index UIDs, which may need a lookup.

    Raises:
        click.UsageError: The JSON is invalid or missing, or an option does not apply to the RPC.
    """
    descriptor = rpc.request_type.DESCRIPTOR
    fields = descriptor.fields_by_name
    if indexes:
        _validate_indexes(rpc, indexes)
    if splits != SplitOptions() and "query_json" not in fields:
        raise click.UsageError(f"{rpc.name} does not support split filters")
    if splits.tags and "index_uid" in fields:
        raise click.UsageError(f"{rpc.name} does not support --tag: set `query_json.tag_service`")
    if splits.since and splits.until and splits.since > splits.until:
        raise click.UsageError("--since must not be later than --until")

    try:
        document = msgspec.json.decode(request_json, type=JsonObject)
        reject_repeated_keys(request_json)
        _require_content(rpc, document, indexes)
        if "index_id_patterns" in fields:
            if indexes:
                _set_field(document, "index_id_patterns", list(indexes))
            document.setdefault("index_id_patterns", ["*"])
        if "query_json" in fields:
            document["query_json"] = _build_query(rpc, splits, document.get("query_json", {}))
        return message_from_json(rpc.request_type, document)
    except (ValueError, OverflowError, RecursionError) as error:
        raise click.UsageError(f"invalid {descriptor.name}: {error}") from None


def with_index_uids(request: Message, index_uids: list[str]) -> Message:
    """Add the UIDs of the indexes in `--index` to a request from `build_request`.

    Raises:
        click.UsageError: The request names another index.
    """
    fields = request.DESCRIPTOR.fields_by_name
    document = message_to_json(request)
    if "index_id" in document:
        _set_field(document, "index_id", index_id_of(index_uids[0]))
    if "index_uid" in fields:
        _set_field(document, "index_uid", index_uids[0])
    if isinstance(request, pb.ListSplitsRequest):
        _set_field(document["query_json"], "index_uids", index_uids)
    elif "query_json" in fields:
        # Metrics and sketch queries take a single index.
        _set_field(document["query_json"], "index_uid", index_uids[0])
    return message_from_json(type(request), document)


def _validate_indexes(rpc: Rpc, indexes: Sequence[str]) -> None:
    fields = rpc.request_type.DESCRIPTOR.fields_by_name
    if _INDEX_FIELDS.isdisjoint(fields):
        raise click.UsageError(f"{rpc.name} does not support --index: pass the request as JSON")
    if "index_uid" in fields and len(indexes) > 1:
        raise click.UsageError(f"{rpc.name} takes one index, so --index can be given only once")
    if not all(indexes):
        raise click.UsageError("--index is empty: pass an index ID, or omit the option")
    if not all(index.isprintable() for index in indexes):
        raise click.UsageError("--index must contain only printable characters")
    try:
        if "index_id_patterns" in fields:
            index_patterns(indexes)
        else:
            for index in indexes:
                index_key(index)
    except InvalidArgument as error:
        raise click.UsageError(f"invalid --index: {error.message}") from None


def _require_content(rpc: Rpc, document: JsonObject, indexes: Sequence[str]) -> None:
    """Reject a call that would do nothing without a request, or that lacks its index."""
    fields = rpc.request_type.DESCRIPTOR.fields_by_name
    content_fields = [f"`{name}`" for name in fields if name != "index_uid"]
    # A list that is limited by `num_splits` is empty without it.
    needs_limit = "num_splits" in fields
    options_suffice = rpc.is_read and not needs_limit and not _INDEX_FIELDS.isdisjoint(fields)
    if not options_suffice and content_fields and document.keys() <= {"index_uid"}:
        raise click.UsageError(
            f"{rpc.name} requires a request (fields: {', '.join(content_fields)}): pass it as "
            "JSON, or pass `-` to read it from standard input"
        )
    if "index_uid" in fields and not document and not indexes:
        raise click.UsageError(f"{rpc.name} requires --index")


def _build_query(rpc: Rpc, splits: SplitOptions, query: object) -> JsonObject:
    """Add the filter options and the required keys to the request's own `query_json`."""
    if isinstance(query, str):
        reject_repeated_keys(query)
        query = msgspec.json.decode(query)
    if not isinstance(query, dict):
        raise ValueError("field `query_json` must be an object")
    defaults = split_query()
    filters = split_query(
        states=splits.states or None,
        time_range=(splits.since, splits.until),
        tags=splits.tags or None,
        limit=splits.limit,
    )
    for name, value in filters.items():
        if value != defaults.get(name):
            _set_field(query, name, value)
    if rpc.name != "ListSplits":
        # Metrics and sketch queries have no sort order.
        del defaults["sort_by"]
    return defaults | query


def _set_field(document: JsonObject, name: str, value: object) -> None:
    """Set a field to an option's value, unless that would drop a value of the request."""
    if document.get(name) not in (None, value):
        raise click.UsageError(f"an option conflicts with the request's `{name}`: remove one")
    document[name] = value
