"""Output of the `call` command: tables on a terminal, and JSON everywhere else."""

from __future__ import annotations

import sys
from datetime import UTC, datetime
from typing import Final, TypeAlias

import click
import msgspec
from google.protobuf.message import Message
from rich.console import Console
from rich.table import Table

from proxy.cli.messages import JsonObject, message_to_json
from proxy.ids import index_id_of

# Cell values by column header.
_TableRow: TypeAlias = dict[str, str | int]

# Wide enough that rich never truncates an ID. The terminal wraps long lines instead.
_MAX_TABLE_WIDTH: Final = 2000
_MIN_NUMBER_WIDTH: Final = 11


def _index_row(index: JsonObject) -> _TableRow:
    return {
        "INDEX": index_id_of(index["index_uid"]),
        "SOURCES": len(index["sources"]),
        "CREATED (UTC)": _format_time(index["create_timestamp"]),
        "URI": index["index_config"]["index_uri"],
    }


def _split_row(split: JsonObject) -> _TableRow:
    time_range = split.get("time_range") or {}
    return {
        "SPLIT": split["split_id"],
        "STATE": split["split_state"],
        "DOCS": split["num_docs"],
        "BYTES": split["footer_offsets"]["end"],
        "FROM (UTC)": _format_time(time_range.get("start")),
        "TO (UTC)": _format_time(time_range.get("end")),
        "INDEX": index_id_of(split["index_uid"]),
    }


def _format_time(timestamp: int | None) -> str:
    if timestamp is None:
        return "-"
    try:
        return f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M}"
    except (OverflowError, OSError, ValueError):
        return str(timestamp)


_ROW_BUILDERS: Final = {
    "ListIndexesMetadata": _index_row,
    "ListSplits": _split_row,
    "ListStaleSplits": _split_row,
}


class ResponsePrinter:
    """Prints the response messages of one call as they arrive."""

    def __init__(self, rpc_name: str, *, as_json: bool) -> None:
        use_table = sys.stdout.isatty() and not as_json
        self._build_row = _ROW_BUILDERS.get(rpc_name) if use_table else None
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
            click.echo(msgspec.json.format(msgspec.json.encode(document)).decode())
        elif content:
            if self._build_row is None:
                click.echo(msgspec.json.Encoder().encode_lines(content).decode(), nl=False)
            else:
                self._print_table([self._build_row(item) for item in content])
            self._item_count += len(content)

    def print_summary(self, origin: str) -> None:
        """Print the number of items and the origin of the response to standard error."""
        click.echo(f"{self._item_count:,} found, {origin}" if self._is_list else origin, err=True)

    def _print_table(self, rows: list[_TableRow]) -> None:
        """Print a batch of rows. Columns never shrink, so batches line up under one header."""
        table = Table(box=None, pad_edge=False, show_header=self._item_count == 0)
        for header, sample in rows[0].items():
            is_number = isinstance(sample, int)
            width = self._column_widths.get(header, _MIN_NUMBER_WIDTH if is_number else len(header))
            width = max(width, *(len(_format_cell(row[header])) for row in rows))
            self._column_widths[header] = width
            table.add_column(header, justify="right" if is_number else "left", min_width=width)
        for row in rows:
            table.add_row(*map(_format_cell, row.values()))
        # rich ignores the width on dumb terminals unless the height is set as well.
        Console(width=_MAX_TABLE_WIDTH, height=25, markup=False, emoji=False).print(table)


def _format_cell(value: str | int) -> str:
    return f"{value:,}" if isinstance(value, int) else str(value)
