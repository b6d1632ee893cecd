"""Source checkpoints and the deltas that advance them.

A position is a string: empty for the beginning of a partition, an offset, or `~` with an optional
offset for its end. End positions sort last, and offsets compare as text, never as numbers. A delta
never starts before the stored position. One that starts after it leaves a gap.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from proxy.metastore.documents import StrictStruct

STRUCT_NAME: Final = "quickwit_metastore::checkpoint::IndexCheckpointDelta"
EOF_PREFIX: Final = "~"


class PartitionDelta(StrictStruct):
    """The range read from one partition, from `start` (exclusive) to `end` (inclusive)."""

    start: str = msgspec.field(name="from")
    end: str = msgspec.field(name="to")


class _SourceDelta(StrictStruct):
    per_partition: dict[str, PartitionDelta]


class CheckpointDelta(StrictStruct):
    """The progress that one publish adds to a source's checkpoint."""

    source_id: str
    source_delta: _SourceDelta

    @property
    def partitions(self) -> Mapping[str, PartitionDelta]:
        """The ranges by partition ID, which is the shard ID for shard-tracked sources."""
        return self.source_delta.per_partition


def find_conflict(positions: Mapping[str, str], delta: CheckpointDelta) -> str | None:
    """Check that a delta does not overlap the stored positions. New partitions are accepted.

    Returns:
        An error message for the conflicting partition with the lowest ID, or None.
    """
    for partition_id, interval in sorted(delta.partitions.items()):
        stored = positions.get(partition_id)
        if stored is not None and position_order(stored) > position_order(interval.start):
            return (
                f"incompatible checkpoint delta at partition `{partition_id}`: end position is "
                f"`{_format_position(stored)}` (inclusive), whereas delta starts at "
                f"`{_format_position(interval.start)}` (exclusive)"
            )
    return None


def find_gaps(positions: Mapping[str, str], delta: CheckpointDelta) -> dict[str, str]:
    """Return the ranges that a delta skips, by partition ID. A new partition may start anywhere."""
    return {
        partition_id: f"({positions[partition_id]}, {interval.start}]"
        for partition_id, interval in delta.partitions.items()
        if positions.get(partition_id, interval.start) != interval.start
    }


def position_order(position: str) -> tuple[bool, str]:
    """Return a sort key under which later positions are greater."""
    return position.startswith(EOF_PREFIX), position


def _format_position(position: str) -> str:
    """Format a position as it appears in Quickwit's error messages."""
    if not position:
        return "Position::Beginning"
    kind = "Eof" if position.startswith(EOF_PREFIX) else "Offset"
    offset = position.removeprefix(EOF_PREFIX)
    return f"Position::{kind}({offset})" if offset else f"Position::{kind}"
