"""Frequent heartbeats from a replica node to each searcher, which then notices a crash sooner.

A searcher keeps calling a dead node until it has missed about eight of its heartbeats, and gives up
on a call after about 2 s. Random gossip does not deliver heartbeats often enough for that.

Chitchat has no heartbeat message, so this is an unsolicited SYN_ACK. The reply would contain the
state of every member that its digest omits. The digest therefore lists all members that the
searcher may know, with the highest possible version and no heartbeat. Passing on real heartbeats
would shorten the searcher's timeouts for other members too.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Final, NamedTuple

from proxy.gossip.members import Member
from proxy.gossip.messages import MessageKind, write_digest, write_header
from proxy.gossip.settings import GossipSettings
from proxy.gossip.view import ClusterView
from proxy.gossip.wire import (
    EMPTY_STREAM,
    MAX_DATAGRAM_BYTES,
    BlockCodec,
    Datagram,
    Digest,
    Endpoint,
    format_endpoint,
)

# A searcher's timeout becomes about one gossip interval. Shorter ones would evict healthy nodes.
HEARTBEATS_PER_INTERVAL: Final = 8
MIN_INTERVAL_SECONDS: Final = 0.125
# In a cluster that would exceed these limits, all searchers get heartbeats less often.
MAX_BYTES_PER_SECOND: Final = 4_000_000
MAX_DATAGRAMS_PER_SECOND: Final = 600
# With more searchers or larger digests, heartbeats would be no more frequent than gossip.
MAX_SEARCHERS: Final = 256
MAX_DIGEST_ID_BYTES: Final = 32_000

_SEARCHER_SERVICE: Final = "searcher"
_NO_HEARTBEAT_AND_LATEST_VERSION: Final = (0, 0, 2**64 - 1)


class HeartbeatRound(NamedTuple):
    """One heartbeat for each searcher, and the seconds to wait after sending them."""

    datagrams: list[Datagram]
    interval: float


class SearcherHeartbeats:
    """Tracks the searchers, and encodes their heartbeats.

    Attributes:
        has_started: Whether heartbeats are being sent. They start once searchers have somewhere
            else to go: another ready replica node, or a fallback. They never stop, not even on the
            last node: a searcher that has learned to expect them would declare it dead.
    """

    def __init__(self, me: Member, settings: GossipSettings) -> None:
        self.has_started = False
        self._me = me
        self._protocol_version = settings.protocol_version
        self._interval = max(MIN_INTERVAL_SECONDS, settings.interval / HEARTBEATS_PER_INTERVAL)
        self._codec = BlockCodec()
        self._searcher_addresses: set[str] = set()
        # The member IDs in each searcher's latest digest.
        self._known_ids: dict[Endpoint, tuple[bytes, ...]] = {}

    def update(self, view: ClusterView) -> None:
        """Track the searchers. One that seems dead is kept for as long as the view lists it."""
        if not view.me.offers_replica:
            return
        others = [member for member in view.members if not member.is_self]
        has_replica = any(member.is_ready and member.offers_replica for member in others)
        if has_replica or any(member.is_live for member in view.fallback_members):
            self.has_started = True
        self._searcher_addresses = {
            member.gossip_address for member in others if _SEARCHER_SERVICE in member.services
        }
        for endpoint in list(self._known_ids):
            if format_endpoint(endpoint) not in self._searcher_addresses:
                del self._known_ids[endpoint]

    def record_digest(self, source: Endpoint, digest: Digest) -> None:
        """Remember which members a peer knows, if it is a searcher.

        Quickwit 0.9.0 gossips about a dead member for an hour, which is much longer than we do.
        """
        is_searcher = format_endpoint(source) in self._searcher_addresses
        has_room = source in self._known_ids or len(self._known_ids) < MAX_SEARCHERS
        if is_searcher and has_room and sum(map(len, digest)) <= MAX_DIGEST_ID_BYTES:
            self._known_ids[source] = tuple(digest)

    def next_round(self, members: Iterable[Member]) -> HeartbeatRound:
        """Advance this node's heartbeat, and address it to every searcher.

        They all get the same value. A higher one would keep spreading among them after a crash,
        and restart their timeouts.

        Args:
            members: The members that this node gossips about.
        """
        self._me.heartbeat += 1
        member_ids = [member.id.raw for member in members]
        datagrams = []
        for endpoint, known_ids in self._known_ids.items():
            data = self._encode(chain(known_ids, member_ids))
            if len(data) <= MAX_DATAGRAM_BYTES:
                datagrams.append(Datagram(endpoint, data))
        interval = max(
            self._interval,
            sum(len(datagram.data) for datagram in datagrams) / MAX_BYTES_PER_SECOND,
            len(datagrams) / MAX_DATAGRAMS_PER_SECOND,
        )
        return HeartbeatRound(datagrams, interval)

    def _encode(self, member_ids: Iterable[bytes]) -> bytes:
        me = self._me
        digest = dict.fromkeys(member_ids, _NO_HEARTBEAT_AND_LATEST_VERSION)
        digest[me.id.raw] = (me.heartbeat, me.state.last_gc_version, me.state.max_version)
        header = write_header(MessageKind.SYN_ACK, self._protocol_version)
        return header + write_digest(digest, self._protocol_version, self._codec) + EMPTY_STREAM
