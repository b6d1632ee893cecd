"""Malformed values in every field of every request: a clear refusal or a sane success.

The fields come from the protobuf descriptors, so that a new one cannot be forgotten. Whatever is
sent, a refused call changes no table, the error is short, and all that can be read stays readable.
"""

from __future__ import annotations

import functools
import json
import operator
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from proxy.proto.quickwit import common_pb2
from tests.support.documents import (
    compact,
    parquet_query,
)
from tests.support.metastore import METHODS, UNCERTAIN, CallError, Metastore
from tests.support.model import FAMILIES
from tests.support.requests import fill

pytestmark = pytest.mark.background

MAX_ERROR_BYTES = 4096


# Malformed variants of a request


@dataclass(frozen=True)
class Case:
    """A request with one malformed field; `is_refused` where no other outcome is right.

    With a `variant` no other error is.
    """

    field: str
    what: str
    raw: bytes
    is_refused: bool = False
    variant: str = ""


def varint(value: int) -> bytes:
    raw, value = b"", value % 2**64
    while value > 0x7F:
        raw, value = raw + bytes([value & 0x7F | 0x80]), value >> 7
    return raw + bytes([value])


def encoded(field: FieldDescriptor, value: int | bytes) -> bytes:
    if isinstance(value, int):
        return varint(field.number << 3) + varint(value)
    return varint(field.number << 3 | 2) + varint(len(value)) + value


Path = tuple[FieldDescriptor, ...]


def paths(descriptor: Any, before: Path = ()) -> Iterator[Path]:
    """Yield the way to each field of a message, those of nested messages included."""
    for field in descriptor.fields:
        yield (*before, field)
        if field.message_type is not None:
            yield from paths(field.message_type, (*before, field))


def value_at(message: Any, path: Path) -> Any:
    for field in path:
        message = getattr(message, field.name)
        message = message[0] if field.is_repeated else message
    return message


def replaced(message: Message, path: Path, raw: bytes) -> bytes:
    """Return the bytes of a message with those of one field replaced."""
    field, *inner = path
    if inner:
        raw = encoded(field, replaced(value_at(message, (field,)), tuple(inner), raw))
    rest = type(message)()
    rest.CopyFrom(message)
    rest.ClearField(field.name)
    return rest.SerializeToString() + raw


def cases(rpc: str, request: Message) -> Iterator[Case]:
    """Yield the malformed variants of a request, field by field."""
    for path in paths(request.DESCRIPTOR):
        field = path[-1]
        name = ".".join(each.name for each in path)
        # Reads of metadata take an ID instead.
        is_needed = field.name in ("index_uid", "shard_id") and "esMetadata" not in rpc
        is_needed = is_needed and rpc != "IndexMetadata" and field.message_type is not None
        yield Case(name, "missing", replaced(request, path, b""), is_needed)
        for what, value, *expected in variants(field, value_at(request, path), "Split" in rpc):
            yield Case(name, what, replaced(request, path, encoded(field, value)), *expected)


def variants(field: FieldDescriptor, value: Any, is_deep: bool) -> Iterator[tuple[Any, ...]]:
    """Yield a name, the value, and the last fields of `Case`.

    `is_deep` is whether the metastore knows more of a document than the keys at its top.
    """
    if field.message_type is not None:
        yield "no message", b"\xff\xff", True
    elif field.name in ("incarnation_id", "doc_mapping_uid"):
        for length in (1, 15, 17, 100_000):
            yield f"{length} bytes", b"\x01" * length, True
    elif isinstance(value, str | bytes):
        text = value.encode() if isinstance(value, str) else value
        yield "invalid UTF-8", b"abc\xff", True
        yield "empty", b"", "json" in field.name
        yield "NUL", text + b"\0", "json" in field.name
        yield "100 KB", b"a" * 100_000, "json" in field.name
        if "json" in field.name:
            yield from json_variants(text.decode(), is_deep)
    else:
        for number in (-1, 2**63, 2**32 - 1):
            yield str(number), number, False


# The keys without which Quickwit cannot read a split, or a metrics split.
NEEDED = {
    *("version", "split_id", "index_uid", "num_docs", "uncompressed_docs_size_in_bytes"),
    *("footer_offsets", "start", "end", "type", "maturation_period_millis"),
    *("start_secs", "end_secs", "num_rows", "size_bytes", "metric_names", "low_cardinality_tags"),
    *("high_cardinality_tag_keys", "created_at", "secs_since_epoch", "nanos_since_epoch"),
}


def members(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yield the way to each member of a JSON value, at any depth."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield (*path, key)
            yield from members(value[key], (*path, key))


def changed(value: Any, path: tuple[Any, ...], new: Any) -> str:
    """Return a JSON value with another member; without that member for `...`."""
    whole = json.loads(compact(value))
    *outer, key = path
    inner = functools.reduce(operator.getitem, outer, whole)
    inner[key] = new
    if new is ...:
        del inner[key]
    return compact(whole)


def json_variants(text: str, is_deep: bool) -> Iterator[tuple[Any, ...]]:
    for bad in (text + "x", text.replace('"', "'"), "3", '"x"', "null", "true", "NaN", "[" * 10**5):
        yield f"JSON {bad[:20]}", bad.encode(), True
    value = json.loads(text)
    is_split = '"split_id"' in text
    for path in members(value):
        if len(path) > 1 and not is_deep:
            continue
        name = ".".join(map(str, path))
        current = functools.reduce(operator.getitem, path, value)
        if is_split or len(path) == 1:
            needed = is_split and path[-1] in NEEDED
            yield f"{name}: missing", changed(value, path, ...).encode(), needed
            yield f"{name}: an object", changed(value, path, {"zz": 1}).encode(), is_split
            for wrong in (None, "\u00e9 is no such thing", -1)[: 3 if is_deep else 1]:
                yield f"{name}: {wrong}", changed(value, path, wrong).encode(), False
        if type(current) is int:
            for number in (2**31, 2**40, 2**63, 2**64, -(2**63) - 1):
                variant = "InvalidArgument" if number > 0 else ""
                yield f"{name}: {number}", changed(value, path, number).encode(), False, variant


# Where the protocol itself has an error that leaves the outcome open.
OPEN_OUTCOMES = {
    ("ListIndexesMetadata", "Internal"),
    ("ListIndexStats", "Internal"),
    ("OpenShards", "Db"),
}


class Tables:
    """The tables as they were when this was opened, to be put back."""

    def __init__(self, metastore: Metastore, columns: dict[str, str]) -> None:
        self._metastore = metastore
        self._restore = ";".join(
            [f"DELETE FROM {table}" for table in reversed(columns)]
            + [
                f"INSERT INTO {table} ({names}) SELECT {names} FROM copy_of_{table}"
                for table, names in columns.items()
            ]
        )

    @classmethod
    async def copy(cls, metastore: Metastore) -> Tables:
        """Copy all tables that have rows."""
        tables = [name for name, rows in (await metastore.image()).items() if rows]
        columns = {}
        for table in tables:
            await metastore.sql.execute(
                f"DROP TABLE IF EXISTS copy_of_{table};"
                f"CREATE TEMPORARY TABLE copy_of_{table} AS TABLE {table}"
            )
            columns[table] = await metastore.sql.fetchval(
                "SELECT string_agg(attname, ', ') FROM pg_attribute WHERE attrelid = $1::regclass"
                " AND attnum > 0 AND NOT attisdropped AND attgenerated = ''",
                table,
            )
        return cls(metastore, columns)

    async def restore(self) -> None:
        """Put the copied rows back."""
        await self._metastore.sql.execute(self._restore)


async def send(metastore: Metastore, rpc: str, raw: bytes) -> CallError | None:
    """Send bytes as a request; return the error."""
    try:
        await metastore.send(rpc, raw)
    except CallError as error:
        return error
    return None


async def read_everything(metastore: Metastore) -> None:
    """Fail if one of the lists fails: a document that cannot be read would break them."""
    await metastore.call("ListIndexesMetadata", index_id_patterns=["*"])
    await metastore.call("ListIndexStats", index_id_patterns=["*"])
    await metastore.list_splits()
    uid = (await metastore.metadata())["index_uid"]
    for family in FAMILIES:
        query = compact(parquet_query(uid))
        await metastore.call(
            f"List{family}Splits", index_uid=common_pb2.IndexUid(index_id="x"), query_json=query
        )


def problem_of(rpc: str, case: Case, error: CallError | None) -> str | None:
    """Return what is wrong with the outcome of a case, or None."""
    if error is None:
        return "accepted" if case.is_refused else None
    if not error.variant:
        return f"not an error of the metastore: {error.code} {error.text[:200]}"
    is_open = (rpc, error.variant) in OPEN_OUTCOMES
    if error.variant in UNCERTAIN and not is_open:
        return f"leaves the outcome open: {error.text[:200]}"
    if case.variant not in ("", error.variant):
        return f"is refused in another way: {error.text[:200]}"
    if max(len(error.text.encode()), len(error.raw)) > MAX_ERROR_BYTES:
        return f"an error of {len(error.text)} and {len(error.raw)} bytes"
    if "Traceback" in error.text or ".py" in error.text:
        return f"shows the source: {error.text[:200]}"
    return None


# Sketch splits go the way of metrics splits.
NAMES = [name for name in METHODS if METHODS[name].input_type.fields and "Sketch" not in name]


@pytest.mark.parametrize("rpc", NAMES)
async def test_malformed_requests(metastore: Metastore, rpc: str) -> None:
    request = GetMessageClass(METHODS[rpc].input_type)(**(await fill(metastore.call))[rpc])
    tables = await Tables.copy(metastore)
    before = await metastore.image()
    problems = []
    for case in cases(rpc, request):
        error = await send(metastore, rpc, case.raw)
        problem = problem_of(rpc, case, error)
        if await metastore.image() != before:
            if error is None:
                await read_everything(metastore)
            else:
                problem = f"refused, but it changed tables: {error}"
            await tables.restore()
            before = await metastore.image()
        if problem is not None:
            problems.append(f"{case.field}, {case.what}: {problem}")
    assert problems == []
    # The request itself was right, or all of this says nothing.
    assert await send(metastore, rpc, request.SerializeToString()) is None


async def test_an_oversized_request_is_refused(metastore: Metastore) -> None:
    error = await send(
        metastore, "GetIndexTemplate", b"\x0a" + varint(21 << 20) + b"a" * (21 << 20)
    )
    assert error is not None
    assert error.code in (
        grpc.StatusCode.OUT_OF_RANGE,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.INVALID_ARGUMENT,
    )
    assert await metastore.list_splits() == []
