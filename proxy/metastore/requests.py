"""Validation of the index UIDs in requests."""

from __future__ import annotations

from google.protobuf.message import Message

from proxy import ids
from proxy.errors import InvalidArgument


def required_index_uid(message: Message, field: str = "index_uid") -> str:
    """Return an index UID field as `<index_id>:<ULID>`.

    Raises:
        InvalidArgument: The field is missing or malformed.
    """
    if not message.HasField(field):
        raise InvalidArgument(f"field `{field}` is required")
    return ids.index_uid_text(getattr(message, field), field)
