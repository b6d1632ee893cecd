"""Output of the `call` command: tables on a terminal, and JSON everywhere else."""

from __future__ import annotations

import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final, TypeAlias

import msgspec
from google.protobuf.message import Message

from proxy.cli.call.messages import message_to_json
from proxy.cli.call.table import Column, Table
from proxy.cli.terminal import json_lines, print_lines
from proxy.client.models import Interval
from proxy.errors import JsonDeserializeError
from proxy.ids import index_id_of
from proxy.proto.quickwit import metastore_pb2 as pb

_Row: TypeAlias = tuple[str, ...]

_INDEX_COLUMNS: Final = (
    Column("INDEX"),
    Column("SOURCES", justify=str.rjust),
    Column("CREATED (UTC)"),
    Column("URI"),
)
_SUMMARY_COLUMNS: Final = (
    Column("SPLIT"),
    Column("STATE", min_width=9),
    Column("DOCS", min_width=9, justify=str.rjust),
)
_DETAIL_COLUMNS: Final = (
    Column("SIZE", min_width=5, justify=str.rjust),
    Column("FROM (UTC)"),
    Column("SPAN", justify=str.rjust),
)
_SIZE_UNITS: Final = {"T": 2**40, "G": 2**30, "M": 2**20, "K": 2**10, "B": 1}
_DURATION_UNITS: Final = {"y": 365 * 86_400, "d": 86_400, "h": 3600, "m": 60, "s": 1}


class _FooterOffsets(msgspec.Struct):
    end: int


class _Split(msgspec.Struct):
    """The fields that a table shows. Skipping the others makes decoding faster."""

    split_id: str
    index_uid: str
    split_state: str
    num_docs: int
    footer_offsets: _FooterOffsets
    time_range: Interval | None = None


def _index_rows(response: pb.ListIndexesMetadataResponse) -> list[_Row]:
    return [
        (
            index_id_of(index["index_uid"]),
            str(len(index["sources"])),
            _format_time(index["create_timestamp"]),
            index["index_config"]["index_uri"],
        )
        for index in _items(response)
    ]


def _split_rows(response: pb.ListSplitsResponse) -> list[_Row]:
    return [_summary(split) + _details(split) for split in _splits(response)]


def _split_rows_with_index(response: pb.ListSplitsResponse) -> list[_Row]:
    return [(*_summary(split), index_id_of(split.index_uid)) for split in _splits(response)]


def _items(response: Message) -> list[Any]:
    """Return the items of a list, which is wrapped in a message with a single field."""
    return next(iter(message_to_json(response).values()), [])


def _splits(response: pb.ListSplitsResponse) -> list[_Split]:
    try:
        return msgspec.json.decode(response.splits_serialized_json or "[]", type=list[_Split])
    except msgspec.MsgspecError as error:
        raise JsonDeserializeError("list of Split", str(error)) from error


def _summary(split: _Split) -> _Row:
    return split.split_id, split.split_state.removesuffix("ForDeletion"), str(split.num_docs)


def _details(split: _Split) -> _Row:
    size = _abbreviate(split.footer_offsets.end, _SIZE_UNITS)
    if split.time_range is None:
        return size, "-", "-"
    span = _abbreviate(split.time_range.end - split.time_range.start, _DURATION_UNITS)
    return size, _format_time(split.time_range.start), span


def _abbreviate(value: int, units: dict[str, int]) -> str:
    """Format a value in the largest unit that it reaches.

    >>> [_abbreviate(size, _SIZE_UNITS) for size in (0, 2000, 2**20, 25_000_000_000)]
    ['0', '2K', '1M', '23G']
    """
    for suffix, unit in units.items():
        if value >= unit:
            number_format = ".1f" if value < 10 * unit else ".0f"
            return format(value / unit, number_format).removesuffix(".0") + suffix
    return str(value)


def _format_time(timestamp: int) -> str:
    try:
        moment = datetime.fromtimestamp(timestamp, UTC)
    except (OverflowError, OSError, ValueError):
        return str(timestamp)
    return moment.isoformat(" ", "minutes").removesuffix("+00:00")


def _choose_table(
    rpc_name: str, *, has_index: bool
) -> tuple[Table, Callable[[Any], list[_Row]]] | None:
    """Return the table for an RPC, if it has one, and the function from a response to its rows."""
    if rpc_name == "ListIndexesMetadata":
        return Table(*_INDEX_COLUMNS), _index_rows
    if rpc_name == "ListSplits" and not has_index:
        return Table(*_SUMMARY_COLUMNS, Column("INDEX")), _split_rows_with_index
    if rpc_name in ("ListSplits", "ListStaleSplits"):
        return Table(*_SUMMARY_COLUMNS, *_DETAIL_COLUMNS), _split_rows
    return None


class ResponsePrinter:
    """Prints the response messages of one call as they arrive."""

    def __init__(self, rpc_name: str, *, as_json: bool, has_index: bool) -> None:
        use_table = sys.stdout.isatty() and not as_json
        self._table = _choose_table(rpc_name, has_index=has_index) if use_table else None
        self._is_list = rpc_name.startswith("List")
        self._item_count = 0

    def print(self, message: Message) -> None:
        """Print a unary response, or the next message of a stream."""
        if self._table is not None:
            table, build_rows = self._table
            if rows := build_rows(message):
                print_lines(*table.format(rows))
            self._item_count += len(rows)
        elif self._is_list:
            items = _items(message)
            print_lines(*(msgspec.json.encode(item).decode() for item in items))
            self._item_count += len(items)
        else:
            document = message_to_json(message)
            # An index or template is wrapped in a message with a single field.
            content = next(iter(document.values()), None)
            is_wrapped = len(document) == 1 and isinstance(content, dict)
            print_lines(*json_lines(content if is_wrapped else document))

    def print_summary(self, origin: str) -> None:
        """Print the number of items and the origin of the response to standard error."""
        print_lines(f"{self._item_count:,} found, {origin}" if self._is_list else origin, err=True)
