"""Short descriptions of requests for logs and the status page.

Summaries show names, states, timestamps and limits, and the length of lists. They omit user data
(documents, tokens, tags and search queries) and any string field that a later protocol adds.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Final

from google.protobuf.message import DecodeError, Message

from proxy.ids import MAX_IDENTIFIER_CHARS
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import Rpc

MAX_SUMMARY_LENGTH: Final = 512
MAX_VALUE_LENGTH: Final = 80
MAX_SUMMARIZED_REQUEST_BYTES: Final = 1024 * 1024

# Fields that are shown in addition to numbers and booleans.
_NAME_FIELDS: Final = ("index_id", "index_id_patterns", "index_uid", "source_id", "template_id")
# Keys of a split query whose values are hidden.
_HIDDEN_QUERY_KEYS: Final = ("tags", "after_split", "after_split_id", "metric_names")
_UNBOUNDED_RANGE: Final = {"start": "Unbounded", "end": "Unbounded"}
_UNSET_VALUES: Final[tuple[object, ...]] = (None, [], "None", "Unbounded", _UNBOUNDED_RANGE)
# Finds the first index of a split query without the cost of parsing the query again.
_FIRST_INDEX_ID: Final = re.compile(r'"index_uids": ?\["([^":]+)')


def target_index(request: Message) -> str | None:
    """Return the first index ID or pattern that a request names, if any."""
    if isinstance(request, pb.ListSplitsRequest):
        match = _FIRST_INDEX_ID.search(request.query_json)
        index_id = match[1] if match else None
    elif isinstance(request, pb.ListIndexesMetadataRequest):
        index_id = request.index_id_patterns[0] if request.index_id_patterns else None
    else:
        index_id = getattr(request, "index_id", None)
        if not index_id and hasattr(request, "index_uid"):
            index_id = request.index_uid.index_id
    return index_id[:MAX_IDENTIFIER_CHARS] if index_id else None


def summarize_request(rpc: Rpc, payload: bytes) -> str:
    """Return a one-line summary of a serialized request, which may be malformed."""
    if len(payload) > MAX_SUMMARIZED_REQUEST_BYTES:
        return f"request of {len(payload)} bytes"
    try:
        request = rpc.request_type.FromString(payload)
    except DecodeError:
        return "malformed request"
    try:
        return _truncate(" ".join(_summarize_fields(request)), MAX_SUMMARY_LENGTH)
    except RecursionError:
        # Python 3.14 parses deeper JSON than it can format.
        return "malformed query"


def _summarize_fields(request: Message) -> Iterator[str]:
    for field, value in request.ListFields():
        if field.name == "query_json":
            yield from _summarize_query(value)
        elif field.name == "index_uid":
            yield f"index_uid={_format_value(value.index_id)}"
        elif isinstance(value, int) or field.name in _NAME_FIELDS:
            yield f"{field.name}={_format_value(list(value) if field.is_repeated else value)}"
        elif field.is_repeated:
            yield f"{field.name}={len(value)}"


def _summarize_query(query_json: str) -> Iterator[str]:
    try:
        members = json.loads(query_json).items()
    except (ValueError, RecursionError, AttributeError):
        yield "malformed query"
        return
    for key, value in members:
        if value in _UNSET_VALUES or key.startswith("tag_"):
            continue
        if key in _HIDDEN_QUERY_KEYS or key.endswith("_split_ids"):
            yield f"{key}=..."
        else:
            yield f"{key}={_format_value(value)}"


def _format_value(value: object) -> str:
    text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
    if not text.isprintable():
        # Escape line breaks, so that a request cannot forge log lines.
        text = json.dumps(text)
    return _truncate(text, MAX_VALUE_LENGTH)


def _truncate(text: str, max_length: int) -> str:
    return text if len(text) <= max_length else f"{text[: max_length - 3]}..."
