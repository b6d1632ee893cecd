"""What all handlers of requests need: their SQL statements, and index UIDs as text."""

from __future__ import annotations

import re
from functools import cache

from google.protobuf.message import Message

from proxy import ids
from proxy.errors import InvalidArgument
from proxy.postgres.queries import read_query


@cache
def statement(name: str, table: str = "splits") -> str:
    """Return the statement in `sql/<name>.sql`, with `table` as its table of splits."""
    return re.sub(r"\b(parquet_)?splits\b", table, read_query(__package__, name))


def required_index_uid(message: Message, field: str = "index_uid") -> str:
    """Return the text `<index_id>:<ULID>` of an index UID field.

    `InvalidArgument` naming the field when it is absent, its ID empty or its ULID malformed.
    """
    if not message.HasField(field):
        raise InvalidArgument(f"field `{field}` is required")
    return ids.index_uid_text(getattr(message, field), field)


def index_id_of(index_uid: str) -> str:
    """Return the index ID of a UID in text form."""
    return index_uid.partition(":")[0]
