"""How `call` prints answers: protobuf's JSON form, in words that people can read.

A document is JSON itself instead of JSON in a text, also where it travels compressed, and an ID is
its text. The items of a list are a line each; on a terminal indexes and splits are a table.
"""

from __future__ import annotations

import sys
from base64 import b64decode
from collections.abc import Callable
from functools import partial
from time import gmtime, strftime
from typing import Any, Final

import msgspec
from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from proxy.client.models import decompress
from proxy.ids import encode_ulid, index_uid_text
from proxy.proto.quickwit.common_pb2 import IndexUid

# Binary fields that hold a ULID; all others hold text.
ULIDS: Final = ("doc_mapping_uid",)

Document = dict[str, Any]


def _index_row(index: Document) -> dict[str, object]:
    return {
        "INDEX": index["index_uid"].partition(":")[0],
        "SOURCES": len(index["sources"]),
        "CREATED (UTC)": _time(index["create_timestamp"]),
        "URI": index["index_config"]["index_uri"],
    }


def _split_row(split: Document) -> dict[str, object]:
    times = split.get("time_range") or {}
    return {
        "SPLIT": split["split_id"],
        "STATE": split["split_state"],
        "DOCS": split["num_docs"],
        "BYTES": split["footer_offsets"]["end"],
        "FROM (UTC)": _time(times.get("start")),
        "TO (UTC)": _time(times.get("end")),
        "INDEX": split["index_uid"].partition(":")[0],
    }


def _time(seconds: int | None) -> str:
    return "-" if seconds is None else strftime("%Y-%m-%d %H:%M", gmtime(seconds))


_ROWS: Final = {
    "ListIndexesMetadata": _index_row,
    "ListSplits": _split_row,
    "ListStaleSplits": _split_row,
}


class Printer:
    """Prints the answer of one RPC to standard output, and counts the items of a list."""

    def __init__(self, rpc_name: str, *, as_json: bool) -> None:
        self.count: int | None = 0 if rpc_name.startswith("List") else None
        self._row = None if as_json or not sys.stdout.isatty() else _ROWS.get(rpc_name)
        self._widths: list[int] = []

    def print(self, message: Message) -> None:
        """Print the answer, or the next message of one."""
        document = json_format.MessageToDict(message, preserving_proto_field_name=True)
        document = convert(message.DESCRIPTOR, document, _read_value)
        if self.count is None:
            if [type(value) for value in document.values()] == [dict]:
                # The document of one index or template.
                (document,) = document.values()
            sys.stdout.write(f"{msgspec.json.format(msgspec.json.encode(document)).decode()}\n")
            return
        # Every list has one field.
        items: list[Document] = next(iter(document.values()), [])
        if self._row is None:
            sys.stdout.writelines(f"{msgspec.json.encode(item).decode()}\n" for item in items)
        else:
            self._print_table([self._row(item) for item in items])
        self.count += len(items)

    def finish(self, origin: str) -> None:
        """Say on standard error how many items there were, and where they came from."""
        count = "" if self.count is None else f"{self.count:,} found, "
        sys.stderr.write(f"{count}{origin}\n")

    def _print_table(self, rows: list[dict[str, object]]) -> None:
        """Print rows; those of later messages below the same header."""
        are_numbers = [isinstance(value, int) for row in rows[:1] for value in row.values()]
        texts = [[f"{v:11,}" if isinstance(v, int) else str(v) for v in r.values()] for r in rows]
        if rows and not self.count:
            texts.insert(0, [*rows[0]])
        widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
        self._widths = [*map(max, widths, self._widths or widths)]
        for row in texts:
            cells = [
                text.rjust(width) if is_number else text.ljust(width)
                for text, width, is_number in zip(row, self._widths, are_numbers, strict=True)
            ]
            sys.stdout.write(f"{'  '.join(cells).rstrip()}\n")


def convert(
    descriptor: Any, document: Document, convert_value: Callable[[FieldDescriptor, Any], Any]
) -> Document:
    """Return the JSON form of a message with `convert_value` applied to its fields.

    The UID of an index counts as one value. `ValueError` for an unknown field.
    """
    found = dict(document)
    for name, value in document.items():
        field = descriptor.fields_by_name.get(name)
        if field is None:
            names = ", ".join(descriptor.fields_by_name) or "none"
            raise ValueError(f"there is no field `{name}` in it, only {names}")
        convert_item: Callable[[Any], Any] = partial(convert_value, field)
        if field.message_type is not None and field.message_type.name != "IndexUid":
            convert_item = partial(convert, field.message_type, convert_value=convert_value)
        found[name] = list(map(convert_item, value)) if field.is_repeated else convert_item(value)
    return found


def holds_json(field: FieldDescriptor) -> bool:
    """Return whether a text of a message is a JSON document."""
    return field.type == field.TYPE_STRING and ("_json" in field.name or field.name == "query_ast")


def _read_value(field: FieldDescriptor, value: Any) -> Any:
    if field.message_type is not None:
        return index_uid_text(json_format.ParseDict(value, IndexUid()))
    if holds_json(field):
        return msgspec.json.decode(value)
    if field.cpp_type in (field.CPPTYPE_INT64, field.CPPTYPE_UINT64):
        return int(value)
    if field.type != field.TYPE_BYTES:
        return value
    raw = b64decode(value)
    if field.name.endswith("_json_zstd"):
        return msgspec.json.decode(decompress(raw))
    return encode_ulid(raw) if field.name in ULIDS else raw.decode("utf-8", "replace")
