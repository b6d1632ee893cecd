"""Validation that applies to the protobuf messages of many RPCs."""

from __future__ import annotations

from functools import cache

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.unknown_fields import UnknownFieldSet

from proxy import ids
from proxy.errors import InvalidArgument, Unsupported


def required_index_uid(message: Message, field: str = "index_uid") -> str:
    """Return an index UID field as `<index_id>:<ULID>`.

    Raises:
        InvalidArgument: The field is missing or malformed.
    """
    if not message.HasField(field):
        raise InvalidArgument(f"field `{field}` is required")
    return ids.index_uid_text(getattr(message, field), field)


def reject_unknown_fields(message: Message) -> None:
    """Check that a request and its nested messages have only fields that this version defines.

    proto3 omits a field with its default value, so any field that arrives was set deliberately.

    Raises:
        Unsupported: There is an unknown field. The message gives its number and message type.
    """
    if unknown_fields := UnknownFieldSet(message):
        raise Unsupported.unknown(
            f"field {unknown_fields[0].field_number} in `{message.DESCRIPTOR.full_name}`"
        )
    for field in _nested_fields(message.DESCRIPTOR):
        if field.is_repeated:
            for element in getattr(message, field.name):
                reject_unknown_fields(element)
        elif message.HasField(field.name):
            reject_unknown_fields(getattr(message, field.name))


@cache
def _nested_fields(descriptor: Descriptor) -> tuple[FieldDescriptor, ...]:
    return tuple(field for field in descriptor.fields if field.message_type is not None)
