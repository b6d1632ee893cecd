"""Output of the `call` command: tables on a terminal, and JSON everywhere else."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, Literal, TypeAlias

import msgspec
from google.protobuf.message import Message
from rich.console import Console
from rich.table import Table

from proxy.cli.messages import JsonObject, message_to_json
from proxy.cli.terminal import json_lines, print_lines
from proxy.escaping import escape_controls
from proxy.ids import index_id_of

# Cell values by column header.
_TableRow: TypeAlias = dict[str, str]

_COLUMN_GAP: Final = 2
# Wide enough for any value that is likely to appear in a later batch.
_MIN_COLUMN_WIDTHS: Final = {"STATE": 9, "DOCS": 9, "SIZE": 5}
_RIGHT_ALIGNED_COLUMNS: Final = frozenset({"SOURCES", "DOCS", "SIZE", "SPAN"})
_SIZE_UNITS: Final = {"T": 2**40, "G": 2**30, "M": 2**20, "K": 2**10, "B": 1}
_DURATION_UNITS: Final = {"y": 365 * 86_400, "d": 86_400, "h": 3600, "m": 60, "s": 1}


def _index_row(index: JsonObject) -> _TableRow:
    return {
        "INDEX": index_id_of(index["index_uid"]),
        "SOURCES": str(len(index["sources"])),
        "CREATED (UTC)": _format_time(index["create_timestamp"]),
        "URI": index["index_config"]["index_uri"],
    }


def _split_summary(split: JsonObject) -> _TableRow:
    return {
        "SPLIT": split["split_id"],
        "STATE": split["split_state"].removesuffix("ForDeletion"),
        "DOCS": str(split["num_docs"]),
    }


def _split_row(split: JsonObject) -> _TableRow:
    time_range = split.get("time_range")
    start = "-"
    span = "-"
    if time_range:
        start = _format_time(time_range["start"])
        span = _abbreviate(time_range["end"] - time_range["start"], _DURATION_UNITS)
    size = _abbreviate(split["footer_offsets"]["end"], _SIZE_UNITS)
    return _split_summary(split) | {"SIZE": size, "FROM (UTC)": start, "SPAN": span}


def _split_row_with_index(split: JsonObject) -> _TableRow:
    return _split_summary(split) | {"INDEX": index_id_of(split["index_uid"])}


def _abbreviate(value: int, units: dict[str, int]) -> str:
    """Format a value in the largest unit that it reaches.

    >>> [_abbreviate(size, _SIZE_UNITS) for size in (0, 2000, 2**20, 25_000_000_000)]
    ['0', '2K', '1M', '23G']
    """
    for suffix, unit in units.items():
        if value >= unit:
            digits = 1 if value < 10 * unit else 0
            return f"{round(value / unit, digits):g}{suffix}"
    return str(value)


def _format_time(timestamp: int) -> str:
    try:
        return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M}"
    except (OverflowError, OSError, ValueError):
        return str(timestamp)


def _row_builder(rpc_name: str, *, has_index: bool) -> Callable[[JsonObject], _TableRow] | None:
    if rpc_name == "ListIndexesMetadata":
        return _index_row
    if rpc_name == "ListSplits" and not has_index:
        return _split_row_with_index
    return _split_row if rpc_name in ("ListSplits", "ListStaleSplits") else None


class ResponsePrinter:
    """Prints the response messages of one call as they arrive."""

    def __init__(self, rpc_name: str, *, as_json: bool, has_index: bool) -> None:
        use_table = sys.stdout.isatty() and not as_json
        self._build_row = _row_builder(rpc_name, has_index=has_index) if use_table else None
        self._is_list = rpc_name.startswith("List")
        self._item_count = 0
        self._column_widths: dict[str, int] = {}

    def print(self, message: Message) -> None:
        """Print a unary response, or the next message of a stream."""
        document = message_to_json(message)
        # A list, index or template is wrapped in a message with a single field.
        content = next(iter(document.values()), None)
        if not self._is_list:
            if len(document) == 1 and isinstance(content, dict):
                document = content
            print_lines(*json_lines(document))
        elif content:
            if self._build_row is None:
                print_lines(*(msgspec.json.encode(item).decode() for item in content))
            else:
                self._print_table([self._build_row(item) for item in content])
            self._item_count += len(content)

    def print_summary(self, origin: str) -> None:
        """Print the number of items and the origin of the response to standard error."""
        print_lines(f"{self._item_count:,} found, {origin}" if self._is_list else origin, err=True)

    def _print_table(self, rows: list[_TableRow]) -> None:
        """Print a batch of rows, wrapping the widest cells if the terminal is too narrow."""
        rows = [{header: escape_controls(cell) for header, cell in row.items()} for row in rows]
        widths = self._column_widths
        for header in rows[0]:
            # Starting from the previous batch's width keeps the rows lined up under one header.
            width = widths.get(header, _MIN_COLUMN_WIDTHS.get(header, len(header)))
            widths[header] = max(width, *(len(row[header]) for row in rows))
        columns, lines = shutil.get_terminal_size()
        excess = sum(widths.values()) + _COLUMN_GAP * (len(widths) - 1) - columns
        for _ in range(excess):
            widths[max(widths, key=widths.__getitem__)] -= 1

        table = Table(box=None, pad_edge=False, show_header=self._item_count == 0)
        for header, width in widths.items():
            is_number = header in _RIGHT_ALIGNED_COLUMNS
            justify: Literal["left", "right"] = "right" if is_number else "left"
            table.add_column(header, justify=justify, width=width, overflow="fold")
        for row in rows:
            table.add_row(*row.values())
        # rich ignores the width on dumb terminals unless the height is set as well.
        Console(width=columns, height=lines, markup=False, emoji=False).print(table)
