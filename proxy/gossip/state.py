"""The keys that a member publishes, and how other members copy them.

Source: `state.rs` of chitchat. Only the member itself writes its keys; each write takes the next
version. A deleted key stays as a tombstone for a while, so that the deletion reaches everybody.
`last_gc_version` is the highest version of a tombstone that was dropped since. A copy that is older
than that may have missed a deletion, and is replaced as a whole: a *reset*.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from itertools import takewhile
from random import Random
from typing import Final

from proxy.gossip.messages import DELETED, SET, KeyRecord, NodeDelta
from proxy.gossip.wire import EMPTY_STREAM, UNKNOWN_MEMBER, BlockCodec, BlockWriter, Digest

# Keys with this character describe a shard or a pipeline, not the member itself.
DETAIL_MARK: Final = ":"
# What a key costs in memory besides its name and value, in bytes.
KEY_OVERHEAD: Final = 256
# Chitchat sends no delta when a datagram has less room than this.
_MIN_BUDGET: Final = 100


class Applied(Enum):
    """What a delta did to a copy. A REJECTED one changed nothing."""

    APPLIED = "applied"
    RESET = "reset"
    REJECTED = "rejected"


class MemberState:
    """The keys of one member, and the version up to which they are known.

    `(last_gc_version, max_version)` never decreases. `revision` changes when a key that describes
    the member itself may have changed. `size` is the memory for the keys, in bytes.
    """

    def __init__(self) -> None:
        # Ordered by version: a write removes a key and appends it.
        self._records: dict[str, KeyRecord] = {}
        # When this node learned of each deletion; the earliest first.
        self._deleted_at: dict[str, float] = {}
        self.max_version = 0
        self.last_gc_version = 0
        self.revision = 0
        self.size = 0

    def set(self, key: str, value: str) -> None:
        """Write a key of the own node, unless it has this value already."""
        known = self._records.get(key)
        if known is None or known.status != SET or known.value != value:
            self.max_version += 1
            self._put(KeyRecord(key, value, self.max_version, SET), 0.0)

    def records(self) -> tuple[KeyRecord, ...]:
        """Return all keys by version, tombstones included."""
        return tuple(self._records.values())

    def records_after(self, version: int) -> list[KeyRecord]:
        """Return the keys written after a version, by version, tombstones included."""
        newest_first = reversed(self._records.values())
        return list(takewhile(lambda record: record.version > version, newest_first))[::-1]

    def own_keys(self) -> dict[str, str]:
        """Return the values that describe the member itself, without shards and pipelines."""
        return {
            record.key: record.value
            for record in self._records.values()
            if record.status != DELETED and DETAIL_MARK not in record.key
        }

    def apply(
        self, delta: NodeDelta, now: float, *, max_keys: int, max_size: int, sender_version: int = 0
    ) -> Applied:
        """Copy the new writes of a delta.

        A delta that exceeds `max_keys` or `max_size` is cut there, as if the sender had cut it: the
        next exchange asks for the rest. `sender_version` is the highest version that the sender has
        of this member, 0 when it is unknown.
        """
        gc_version = delta.last_gc_version
        if delta.from_version > self.max_version:
            return Applied.REJECTED  # writes before the delta would be missing
        if gc_version > self.last_gc_version and gc_version > self.max_version:
            if delta.from_version != 0:
                return Applied.REJECTED  # deletions before the delta would be missing
            for record in self.records():
                self._remove(record)
            self.max_version, self.last_gc_version = 0, gc_version
            self._copy(delta, now, max_keys, max_size)
            return Applied.RESET
        if delta.max_version <= self.max_version:
            return Applied.REJECTED  # nothing in it is new
        # Chitchat applies this delta. After a reset `max_version` stays below `last_gc_version`
        # until all keys have arrived. A sender that knows less than the reset would fill the gap
        # with keys that were deleted, and no tombstone would ever remove them.
        if max(gc_version, delta.max_version, sender_version) < self.last_gc_version:
            return Applied.REJECTED
        self._copy(delta, now, max_keys, max_size)
        return Applied.APPLIED

    def _copy(self, delta: NodeDelta, now: float, max_keys: int, max_size: int) -> None:
        known_version = self.max_version
        for record in delta.records:
            if record.version <= known_version:
                continue
            if record.status == SET or record.version > self.last_gc_version:
                known = self._records.get(record.key)
                size = self.size + _size(record) - (_size(known) if known else 0)
                if size > max_size or (known is None and len(self._records) >= max_keys):
                    return
                self._put(record, now)
            self.max_version = record.version
        self.max_version = delta.max_version

    def collect_garbage(self, now: float, grace: float) -> None:
        """Drop keys that were deleted, or set to expire, at least `grace` seconds ago."""
        while self._deleted_at:
            key, deleted_at = next(iter(self._deleted_at.items()))
            if now - deleted_at < grace:
                return
            record = self._records[key]
            self._remove(record)
            self.last_gc_version = max(self.last_gc_version, record.version)

    def _put(self, record: KeyRecord, now: float) -> None:
        known = self._records.get(record.key)
        if known is not None:
            self._remove(known)
        self._records[record.key] = record
        self.size += _size(record)
        if record.status != SET:
            self._deleted_at[record.key] = now
        self._revise(record)

    def _remove(self, record: KeyRecord) -> None:
        del self._records[record.key]
        self._deleted_at.pop(record.key, None)
        self.size -= _size(record)
        self._revise(record)

    def _revise(self, record: KeyRecord) -> None:
        if DETAIL_MARK not in record.key:
            self.revision += 1


def _size(record: KeyRecord) -> int:
    return len(record.key) + len(record.value) + KEY_OVERHEAD


def build_delta(
    states: Iterable[tuple[bytes, MemberState]],
    digest: Digest,
    budget: int,
    *,
    rng: Random,
    codec: BlockCodec,
) -> bytes:
    """Return the encoded delta, at most `budget` bytes, with what the sender of `digest` lacks.

    `states` are by encoded member ID. When not everything fits, each member's oldest writes come
    first. Members that the peer does not know come first, the smallest ahead, so that a metastore's
    few keys do not wait behind an indexer's many; then those of which it lacks most. Source:
    `compute_partial_delta_respecting_mtu` of chitchat.
    """
    if budget < _MIN_BUDGET:
        return EMPTY_STREAM
    candidates = []
    for raw, state in states:
        _, peer_gc_version, peer_version = digest.get(raw, UNKNOWN_MEMBER)
        # The peer dropped tombstones that this node never saw: it must not get the keys back.
        is_behind_peer = peer_gc_version > max(state.last_gc_version, state.max_version)
        if state.max_version <= peer_version or is_behind_peer:
            continue
        # This node dropped tombstones that the peer may not have seen: it needs all keys.
        needs_reset = max(peer_gc_version, peer_version) < state.last_gc_version
        start = 0 if needs_reset else peer_version
        records = state.records_after(start)
        priority = (0, state.max_version) if start == 0 else (1, -len(records))
        node = NodeDelta(raw, state.last_gc_version, start, state.max_version, records)
        candidates.append((priority, rng.random(), node))
    if not candidates:
        return EMPTY_STREAM
    writer = BlockWriter(codec, budget)
    for *_, node in sorted(candidates, key=lambda each: each[:2]):
        if not all(map(writer.add, node.operations())):
            break
    return writer.finish()
