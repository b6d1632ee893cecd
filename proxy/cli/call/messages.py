"""Conversion between protobuf messages and the readable JSON that `call` accepts and prints.

The format is protobuf's JSON mapping with these changes: embedded documents are plain JSON rather
than escaped or compressed strings, UIDs and other binary fields are text rather than base64, and
64-bit integers are numbers.
"""

from __future__ import annotations

import json
from base64 import b64decode, urlsafe_b64encode
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, TypeAlias

import msgspec
from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from proxy.client.models import decompress
from proxy.ids import decode_ulid, encode_ulid, index_uid_message, index_uid_text
from proxy.proto.quickwit.common_pb2 import IndexUid

JsonObject: TypeAlias = dict[str, Any]

# The only binary field that holds a ULID rather than text, apart from those inside `IndexUid`.
_ULID_FIELD: Final = "doc_mapping_uid"


def message_to_json(message: Message) -> JsonObject:
    """Convert a message to readable JSON."""
    document = json_format.MessageToDict(message, preserving_proto_field_name=True)
    return _map_fields(message.DESCRIPTOR, document, _to_readable)


def message_from_json(message_type: type[Message], document: JsonObject) -> Message:
    """Build a message from readable JSON.

    Raises:
        ValueError: The document has an unknown field, an invalid value, or embedded JSON with a
            repeated key.
    """
    canonical = _map_fields(message_type.DESCRIPTOR, document, _from_readable)
    try:
        return json_format.ParseDict(canonical, message_type())
    except json_format.ParseError as error:
        raise ValueError(" ".join(str(error).split())) from None


def reject_repeated_keys(text: str) -> None:
    """Raise `ValueError` if a JSON object repeats a key, of which msgspec keeps the last value.

    Text that is not JSON is accepted.
    """
    value: object = text
    with suppress(json.JSONDecodeError):
        # A document may have been escaped more than once.
        while isinstance(value, str):
            value = json.loads(value, object_pairs_hook=_check_keys)


def _check_keys(pairs: list[tuple[str, object]]) -> None:
    for name, count in Counter(name for name, _ in pairs).items():
        if count > 1:
            raise ValueError(f"duplicate field `{name}`")


def _map_fields(
    descriptor: Any, document: object, convert: Callable[[FieldDescriptor, Any], object]
) -> JsonObject:
    """Apply `convert` to every leaf of a document. An `IndexUid` counts as a leaf."""
    if not isinstance(document, dict):
        raise ValueError(f"{descriptor.name} must be an object")
    converted: JsonObject = {}
    for name, value in document.items():
        field = descriptor.fields_by_name.get(name)
        if field is None:
            valid_names = ", ".join(descriptor.fields_by_name) or "none"
            raise ValueError(f"unknown field `{name}` (valid fields: {valid_names})")
        convert_item: Callable[[Any], object] = partial(convert, field)
        if field.message_type is not None and field.message_type.name != "IndexUid":
            convert_item = partial(_map_fields, field.message_type, convert=convert)
        if not field.is_repeated:
            converted[name] = convert_item(value)
        elif isinstance(value, list):
            converted[name] = [convert_item(item) for item in value]
        else:
            raise ValueError(f"field `{name}` must be an array")
    return converted


def _holds_json(field: FieldDescriptor) -> bool:
    return field.type == field.TYPE_STRING and ("_json" in field.name or field.name == "query_ast")


def _to_readable(field: FieldDescriptor, value: Any) -> object:
    if field.message_type is not None:
        incarnation_id = b64decode(value.get("incarnation_id", ""))
        uid = IndexUid(index_id=value.get("index_id", ""), incarnation_id=incarnation_id)
        return index_uid_text(uid)
    if _holds_json(field):
        try:
            return msgspec.json.decode(value)
        except msgspec.DecodeError:
            # The metastore stores `query_ast` without validating it.
            return value
    if field.cpp_type in (field.CPPTYPE_INT64, field.CPPTYPE_UINT64):
        return int(value)
    if field.type != field.TYPE_BYTES:
        return value
    raw = b64decode(value)
    if field.name.endswith("_json_zstd"):
        return msgspec.json.decode(decompress(raw))
    return encode_ulid(raw) if field.name == _ULID_FIELD else raw.decode("utf-8", "replace")


def _from_readable(field: FieldDescriptor, value: object) -> object:
    if _holds_json(field):
        if not isinstance(value, str):
            return msgspec.json.encode(value).decode()
        reject_repeated_keys(value)
    if field.type not in (field.TYPE_MESSAGE, field.TYPE_BYTES):
        return value
    if not isinstance(value, str):
        raise ValueError(f"field `{field.name}` must be a string")
    if field.type == field.TYPE_MESSAGE:
        uid = index_uid_message(value)
        return {"index_id": uid.index_id, "incarnation_id": _to_base64(uid.incarnation_id)}
    raw = decode_ulid(value) if field.name == _ULID_FIELD else value.encode()
    return _to_base64(raw)


def _to_base64(raw: bytes) -> str:
    # protobuf writes the standard alphabet, but parsing that causes a warning on Python 3.15.
    return urlsafe_b64encode(raw).decode()
