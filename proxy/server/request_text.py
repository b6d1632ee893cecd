"""What a request asks for, as a short text for the logs.

Names, states, times and limits are shown, lists are counted. Documents, tokens, tags and search
queries are users' data and are left out, as is any text that a later version adds.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from proxy.rpcs import Rpc

MAX_TEXT: Final = 512
MAX_VALUE: Final = 80
MAX_REQUEST: Final = 1024 * 1024

# The fields that are shown beside numbers and switches.
_NAMES: Final = ("index_id", "index_id_patterns", "index_uid", "source_id", "template_id")
# Keys of the JSON query of a list of splits that are left out.
_HIDDEN_IN_QUERY: Final = ("tags", "after_split", "after_split_id", "metric_names")
_OPEN_RANGE: Final = {"start": "Unbounded", "end": "Unbounded"}
_UNSET: Final[tuple[object, ...]] = (None, [], "None", "Unbounded", _OPEN_RANGE)


def describe_request(rpc: Rpc, request: bytes) -> str:
    """Return the filter of a request in at most `MAX_TEXT` characters. Never raises."""
    if len(request) > MAX_REQUEST:
        return f"a request of {len(request)} bytes"
    try:
        message = rpc.request_type.FromString(request)
    except DecodeError:
        return "a request that does not parse"
    text = " ".join(_fields(message))
    return text if len(text) <= MAX_TEXT else f"{text[: MAX_TEXT - 3]}..."


def _fields(message: Message) -> Iterator[str]:
    for field, value in message.ListFields():
        if field.name == "query_json":
            yield from _query(value)
        elif isinstance(value, int) or field.name in _NAMES:
            shown = value.index_id if field.name == "index_uid" else value
            yield f"{field.name}={_short(list(shown) if field.is_repeated else shown)}"
        elif field.is_repeated:
            yield f"{field.name}={len(value)}"


def _query(text: str) -> Iterator[str]:
    try:
        items = json.loads(text).items()
    except (ValueError, RecursionError, AttributeError):
        yield "query does not parse"
        return
    for key, value in items:
        if value in _UNSET or key.startswith("tag_"):
            continue
        if key in _HIDDEN_IN_QUERY or key.endswith("_split_ids"):
            yield f"{key}=..."
        else:
            yield f"{key}={_short(value)}"


def _short(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
    # A line of the log stays one line.
    plain = text if text.isprintable() else json.dumps(text)
    return plain if len(plain) <= MAX_VALUE else f"{plain[: MAX_VALUE - 3]}..."
