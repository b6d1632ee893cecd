"""The members of a cluster, and which of them are alive.

The life of a member as one node sees it (source: chitchat; `grace` is 15 min in Quickwit):

| state | changes when | to |
|---|---|---|
| not known | a digest names it | silent: one heartbeat proves nothing |
| silent | its heartbeat has risen twice, within 10 s | alive |
| alive | it is silent for too long, see `FailureDetector` | silent |
| silent | `grace / 2` has passed | zombie: no longer in digests and deltas |
| zombie | `grace` has passed | forgotten, except for its last heartbeat |
| forgotten | a digest has a higher heartbeat | silent |
"""

from __future__ import annotations

import math
from collections import Counter, OrderedDict
from collections.abc import Iterator, Sequence
from itertools import groupby
from types import MappingProxyType
from typing import Final, NamedTuple

from proxy.gossip.detector import FailureDetector
from proxy.gossip.messages import KeyRecord
from proxy.gossip.settings import GossipSettings
from proxy.gossip.state import MemberState
from proxy.gossip.view import MemberView, member_status
from proxy.gossip.wire import Digest, MemberId

# How many forgotten members are remembered by their last heartbeat.
MAX_FORGOTTEN: Final = 5_000
# Two runs of a node exist at the same time when the heartbeat of both has risen this often, not
# counting the first intervals after the last start. Fewer are what other members still spread.
_MIN_HEARTBEATS: Final = 5
_SETTLING_INTERVALS: Final = 10


class MemberSnapshot(NamedTuple):
    """All keys of a member by version, tombstones included, as `FetchClusterState` returns them."""

    member_id: MemberId
    records: tuple[KeyRecord, ...]
    max_version: int
    last_gc_version: int


class Member:
    """What a node knows of one member. `is_own`: it writes the keys and the heartbeat itself."""

    def __init__(self, member_id: MemberId, interval: float, now: float) -> None:
        self.id = member_id
        # Until then others may still spread heartbeats of earlier runs of the same node.
        self.settled_at = now + _SETTLING_INTERVALS * interval
        self.is_own = False
        self.endpoint = member_id.endpoint
        self.is_loopback = member_id.ip.is_loopback
        self.state = MemberState()
        self.detector = FailureDetector(interval)
        self.heartbeat = 0
        # The last times at which the heartbeat rose, the earliest first.
        self.rises = (-math.inf,) * _MIN_HEARTBEATS
        self.is_live = self.was_live = self.is_zombie = False
        # When this node noticed the silence.
        self.silent_since: float | None = None
        self._view: MemberView | None = None
        self._view_version = (-1, False, False)

    def snapshot(self) -> MemberSnapshot:
        """Return the member's keys."""
        state = self.state
        return MemberSnapshot(self.id, state.records(), state.max_version, state.last_gc_version)

    def view(self, now: float, *, is_self: bool) -> MemberView:
        """Return what users of this package see; the same object until something changes."""
        version = (self.state.revision, self.is_live, self.is_zombie)
        known = self._view
        if known is not None and version == self._view_version:
            return known
        keys = self.state.own_keys()
        status = member_status(keys, is_live=self.is_live, was_live=self.was_live)
        if known is not None and known.status is status:
            since = known.since
        else:
            last = self.detector.last
            since = now if self.is_live or last is None else last
        self._view_version = version
        self._view = MemberView(
            node_id=self.id.node_id,
            generation=self.id.generation,
            gossip_address=self.id.address,
            status=status,
            since=since,
            keys=MappingProxyType(keys),
            is_self=is_self,
            is_zombie=self.is_zombie,
        )
        return self._view


class Members:
    """All members that a node knows, itself included. `get` finds one by its encoded ID.

    `has_news` is whether what a view shows of them may have changed.
    """

    def __init__(
        self, self_id: MemberId, settings: GossipSettings, counters: Counter[str], *, now: float
    ) -> None:
        self._settings = settings
        self._counters = counters
        self._members: dict[bytes, Member] = {}
        self._forgotten: OrderedDict[bytes, int] = OrderedDict()
        # Members that were never alive, the earliest first: they make room for new ones.
        self._unconfirmed: dict[bytes, Member] = {}
        self.own: list[Member] = []
        self.has_news = True
        self.me = self.add_own(self_id, now)

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members.values())

    def get(self, raw: bytes) -> Member | None:
        """Return the member with this encoded ID, None if it is not known."""
        return self._members.get(raw)

    def add_own(self, member_id: MemberId, now: float) -> Member:
        """Add a member that this node speaks for."""
        member = self._add(member_id, now)
        del self._unconfirmed[member_id.raw]
        member.heartbeat = 1
        member.is_own = member.is_live = member.was_live = True
        self.own.append(member)
        return member

    def record_heartbeats(self, digest: Digest, now: float, *, is_local: bool) -> list[str]:
        """Take over the heartbeats of a digest, and add members that it names.

        A digest of another host (not `is_local`) may name members by a loopback address. They are
        not added, and their node IDs returned.
        """
        misplaced = []
        for raw, (heartbeat, _, _) in digest.items():
            member = self._members.get(raw)
            if member is None:
                member_id = MemberId.from_raw(raw)
                if member_id.ip.is_loopback and not is_local:
                    misplaced.append(member_id.node_id)
                    continue
                member = self._discover(member_id, heartbeat, now)
            if member is None or member.is_own or heartbeat <= member.heartbeat:
                continue
            # The first value proves nothing: it may be the last one of a dead member.
            if member.heartbeat != 0:
                member.detector.record_heartbeat(now)
                member.rises = (*member.rises[1:], now)
            member.heartbeat = heartbeat
        return misplaced

    def _discover(self, member_id: MemberId, heartbeat: int, now: float) -> Member | None:
        """Add a member that a digest names; None if it is forgotten or there is no room for it."""
        raw = member_id.raw
        if heartbeat <= self._forgotten.get(raw, -1):
            self._forgotten.move_to_end(raw)
            return None
        if len(member_id.node_id.encode()) > self._settings.limits.node_id or not self._make_room():
            self._counters["members_dropped"] += 1
            return None
        self._forgotten.pop(raw, None)
        return self._add(member_id, now)

    def _make_room(self) -> bool:
        """Return whether one more member may be added; drop one that was never alive for it.

        Otherwise the names that one forged datagram made up would keep new members out.
        """
        if len(self._members) < self._settings.limits.members:
            return True
        if not self._unconfirmed:
            return False
        self._counters["members_dropped"] += 1
        self._forget(next(iter(self._unconfirmed.values())))
        return True

    def _add(self, member_id: MemberId, now: float) -> Member:
        member = Member(member_id, self._settings.interval, now)
        self._members[member_id.raw] = self._unconfirmed[member_id.raw] = member
        self.has_news = True
        return member

    def _forget(self, member: Member) -> None:
        del self._members[member.id.raw]
        self._unconfirmed.pop(member.id.raw, None)
        self._forgotten[member.id.raw] = member.heartbeat
        if len(self._forgotten) > MAX_FORGOTTEN:
            self._forgotten.popitem(last=False)

    def refresh(self, now: float) -> None:
        """Find out who is alive now, and forget members that have been silent for too long."""
        # With time it turns out which run of a node exists, and who is gone.
        self.has_news |= len(self._members) > len({member.id.node_id for member in self})
        for member in list(self._members.values()):
            if member.is_own:
                continue
            is_alive = member.detector.is_alive(now)
            self.has_news |= not (is_alive and member.is_live)
            if is_alive:
                member.is_live = member.was_live = True
                member.is_zombie, member.silent_since = False, None
                self._unconfirmed.pop(member.id.raw, None)
                continue
            if member.silent_since is None:
                member.is_live, member.silent_since = False, now
                member.detector.reset()
            silence = now - member.silent_since
            member.is_zombie = silence > self._settings.member_grace / 2
            if silence >= self._settings.member_grace:
                self._counters["members_forgotten"] += 1
                self._forget(member)

    def runs(self) -> list[list[Member]]:
        """Return the runs of each node, the earliest first: usually one, after a restart two."""
        members = sorted(self, key=lambda one: (one.id.node_id, one.id.generation, one.id.raw))
        return [list(runs) for _, runs in groupby(members, lambda one: one.id.node_id)]

    def find_running(self, runs: Sequence[Member]) -> list[Member]:
        """Return the runs of a node that certainly exist now."""
        settled = max(run.settled_at for run in runs)
        return [run for run in runs if run is self.me or (run.is_live and run.rises[0] >= settled)]

    def find_current(self, runs: Sequence[Member]) -> Member:
        """Return the run that represents a node: the latest live one, else the latest seen alive.

        Once a later run was alive, an earlier one counts only if it certainly exists: others may
        spread a last heartbeat of it, which makes it look alive for some seconds.
        """
        if self.me in runs:
            return self.me
        latest = ([run for run in runs if run.was_live] or runs)[-1]
        running = self.find_running(runs)
        return running[-1] if running and not latest.is_live else latest
