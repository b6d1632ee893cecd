"""How far each partition of a source has been read, and the deltas that a publish applies.

Facts: a position is text: empty at the beginning, `~` and perhaps an offset at the end, else an
offset. Positions are ordered in this way: all others before those at the end, then byte by byte,
never as numbers. A delta may start after the stored position, but not before it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

STRUCT: Final = "quickwit_metastore::checkpoint::IndexCheckpointDelta"
EOF_PREFIX: Final = "~"


class Interval(msgspec.Struct):
    """What was read of one partition: after `start`, up to and including `end`."""

    start: str = msgspec.field(name="from")
    end: str = msgspec.field(name="to")


class _SourceDelta(msgspec.Struct):
    per_partition: dict[str, Interval]


class CheckpointDelta(msgspec.Struct):
    """What a publish adds to the checkpoint of a source."""

    source_id: str
    source_delta: _SourceDelta

    @property
    def partitions(self) -> Mapping[str, Interval]:
        """The intervals by partition ID; for a source of shards, by shard ID."""
        return self.source_delta.per_partition


def find_conflict(positions: Mapping[str, str], delta: CheckpointDelta) -> str | None:
    """Return why a delta cannot follow the stored positions; None if it can.

    Names the first partition, by ID, whose position is past the start of the delta. Unknown
    partitions are accepted.
    """
    for partition_id, interval in sorted(delta.partitions.items()):
        stored = positions.get(partition_id)
        if stored is not None and _sort_key(stored) > _sort_key(interval.start):
            return (
                f"incompatible checkpoint delta at partition `{partition_id}`: end position is "
                f"`{_describe(stored)}` (inclusive), whereas delta starts at "
                f"`{_describe(interval.start)}` (exclusive)"
            )
    return None


def _sort_key(position: str) -> tuple[bool, str]:
    return position.startswith(EOF_PREFIX), position


def _describe(position: str) -> str:
    """Return a position as Quickwit's errors show it."""
    if not position:
        return "Position::Beginning"
    kind = "Eof" if position.startswith(EOF_PREFIX) else "Offset"
    offset = position.removeprefix(EOF_PREFIX)
    return f"Position::{kind}({offset})" if offset else f"Position::{kind}"
