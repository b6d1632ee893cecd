"""Decides what a restore does with each split. This module performs no I/O.

Restored rows keep their original timestamps, so the target itself shows what an earlier run did.
Timestamps are in PostgreSQL's binary format.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

import msgspec

from proxy.restore.backup_file import SavedSplit

PUBLISHED: Final = "Published"
# The second name was written by old Quickwit versions.
MARKED_STATES: Final = ("MarkedForDeletion", "ScheduledForDeletion")
# The binary form of `-infinity`, which stands for NULL in `CachedSplit.backup_columns`.
NO_TIMESTAMP: Final = -(2**63)
# A row has the time at which its transaction began, so a publish from just before the last sync may
# have committed after it. This is longer than Quickwit waits for a call, including retries.
COMMIT_MARGIN_MICROSECONDS: Final = 60_000_000


class TargetSplit(msgspec.Struct, gc=False):
    """A row of the target's `splits` table.

    Attributes:
        ctid: Its physical location, which is stable while the row is locked.
        published_at: When it was published or replaced by a merge, or `-infinity` if never.
    """

    split_id: str
    split_state: str
    ctid: tuple[int, int]
    num_docs: int
    time_range_end: int | None
    created_at: int
    updated_at: int
    published_at: int


class SplitAction(Enum):
    """What to do with a split. Only the first four change the target.

    Attributes:
        ADD: Write the file's row, because the target does not list the split as published.
        UNMARK: Like `ADD`, but Quickwit has marked it since the last sync, while it was staged.
        REFRESH: Write the file's row, because the target has an older version of it.
        REMOVE: Delete its row. Marking it would destroy its documents if the file is wrong.
        KEEP: The target is already right.
        MALFORMED: The target needs it, but the file has no usable document.
        NEWER: Keep it, because Quickwit may have written it since the last sync.
        NEWER_MARK: Keep it marked for deletion, although the file lists it as published.
    """

    ADD = auto()
    UNMARK = auto()
    REFRESH = auto()
    REMOVE = auto()
    KEEP = auto()
    MALFORMED = auto()
    NEWER = auto()
    NEWER_MARK = auto()


def decide(saved: SavedSplit | None, target: TargetSplit | None, synced_at: int) -> SplitAction:
    """Decide on a split, given its row on each side and the time of the file's last sync."""
    if saved is None:
        return SplitAction.KEEP if target is None else _decide_unsaved(target, synced_at)
    action = SplitAction.ADD
    if target is not None and target.split_state in MARKED_STATES:
        # A mark is irreversible, so it is newer than the file unless the split ID was reused.
        if target.created_at >= saved.created_at or target.updated_at > synced_at:
            if not _is_abandoned(saved, target):
                return SplitAction.NEWER_MARK
            action = SplitAction.UNMARK
    elif target is not None and target.split_state == PUBLISHED:
        if target.updated_at > saved.updated_at:
            return SplitAction.NEWER
        if target.updated_at == saved.updated_at or saved.metadata_json is None:
            return SplitAction.KEEP
        action = SplitAction.REFRESH
    return SplitAction.MALFORMED if saved.metadata_json is None else action


def is_discarded(
    saved: SavedSplit | None, target: TargetSplit, synced_at: int, last_merge: int
) -> bool:
    """Return whether a split has been marked since the last sync, and nothing replaces it.

    Splits that the file lacks count too, because they may be merges of the file's splits.

    Args:
        last_merge: The time of the target's latest merge whose output is still published.
    """
    if target.split_state not in MARKED_STATES:
        return False
    if decide(saved, target, synced_at) not in (SplitAction.NEWER, SplitAction.NEWER_MARK):
        return False
    # A merge sets both timestamps of its inputs. Any other mark leaves `published_at` alone.
    is_merged = target.published_at == target.updated_at <= last_merge
    if saved is None:
        return not is_merged and target.published_at >= synced_at - COMMIT_MARGIN_MICROSECONDS
    return not is_merged or target.published_at == saved.published_at


def _is_abandoned(saved: SavedSplit, target: TargetSplit) -> bool:
    """Return whether the target has marked a split without ever publishing it.

    The janitor does that to the splits that an old backup lists as staged. Merges and retention
    mark only published splits, so nothing replaces this one, and its documents have not expired.
    """
    return target.published_at == NO_TIMESTAMP and saved.published_at != NO_TIMESTAMP


def _decide_unsaved(target: TargetSplit, synced_at: int) -> SplitAction:
    if target.split_state != PUBLISHED:
        return SplitAction.NEWER if target.updated_at > synced_at else SplitAction.KEEP
    is_newer = target.published_at >= synced_at - COMMIT_MARGIN_MICROSECONDS
    return SplitAction.NEWER if is_newer or target.updated_at > synced_at else SplitAction.REMOVE
