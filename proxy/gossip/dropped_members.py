"""Keeps peers from resending the members that this node has dropped.

A peer sends all keys of any member that our digest omits, ahead of any news. Quickwit 0.9.0 gossips
about a dead member for an hour, which is much longer than we do, and the keys of one indexer can
fill every datagram in that time. No grace period suits all peers, so a digest instead *declines*
the dropped members that its recipient lists: it claims their highest possible version.

- A declining entry has no heartbeat, so it cannot make a member look alive.
- Chitchat adds any member that it does not know, so a peer is sent only members that it has listed.
- Our nodes ignore each other's declining entries, which they would otherwise echo forever.
- A member whose heartbeat increases is no longer dropped, so its keys are requested again.

Declining takes an earlier digest from the peer's advertised address. A peer therefore sends the
keys once more when it joins or returns. It keeps sending them if its datagrams come from another
address, or if the cluster has more members than fit in one datagram, which is about 800.

A node that restarts at the same address within seconds can receive a digest that was meant for its
predecessor. It then lists the predecessor's dead members as dead, too.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from proxy.gossip.members import MemberTable
from proxy.gossip.wire import DECLINED_MEMBER, Digest, Endpoint, format_endpoint

# No real digest has more entries.
MAX_MEMBERS_PER_PEER: Final = 4_096
# Enough for 300 peers that each list 500 dead members.
MAX_TOTAL_BYTES: Final = 16 * 1024 * 1024
# Memory per member ID and per peer, in addition to the IDs themselves.
_ID_OVERHEAD_BYTES: Final = 48
_PEER_OVERHEAD_BYTES: Final = 512
# A peer that has just started or returned takes this many gossip intervals to become live.
_CONFIRMATION_INTERVALS: Final = 3


class _Listing(NamedTuple):
    """The IDs of the dead members in a digest, when it arrived, and their size in bytes."""

    member_ids: Sequence[bytes]
    received_at: float
    size: int


class DeadMembersByPeer:
    """Remembers the members in each peer's latest digest that this node does not consider live.

    A SYN precedes the peer's digest, so it has to rely on the previous one. Members that are dead
    but not yet dropped are included, so that they can be declined from the moment they are.
    """

    def __init__(self, members: MemberTable, gossip_interval: float) -> None:
        self._members = members
        self._confirmation_seconds = _CONFIRMATION_INTERVALS * gossip_interval
        self._listings: dict[str, _Listing] = {}
        self._size = 0

    def get(self, peer: Endpoint) -> Sequence[bytes]:
        """Return the encoded IDs for a peer, starting with the member that has written the most."""
        listing = self._listings.get(format_endpoint(peer))
        return () if listing is None else listing.member_ids

    def record_digest(self, peer: Endpoint, digest: Digest, now: float) -> Sequence[bytes]:
        """Replace a peer's IDs and return them. They are not stored if the memory limit is hit."""
        versions = {}
        for raw, entry in digest.items():
            _, _, max_version = entry
            member = self._members.get(raw)
            is_live = member is not None and member.is_live
            # Without any keys, the peer has nothing to resend.
            if not is_live and max_version > 0 and entry != DECLINED_MEMBER:
                versions[raw] = max_version
        member_ids = sorted(versions, key=versions.__getitem__, reverse=True)[:MAX_MEMBERS_PER_PEER]

        address = format_endpoint(peer)
        self._remove(address)
        size = _PEER_OVERHEAD_BYTES + sum(len(raw) + _ID_OVERHEAD_BYTES for raw in member_ids)
        if member_ids and self._size + size <= MAX_TOTAL_BYTES:
            self._listings[address] = _Listing(member_ids, now, size)
            self._size += size
        return member_ids

    def forget_stopped_peers(self, now: float) -> None:
        """Forget the peers that have stopped, because a new process may take their addresses."""
        live = {member.address for member in self._members if member.is_live}
        for address in self._listings.keys() - live:
            if now - self._listings[address].received_at > self._confirmation_seconds:
                self._remove(address)

    def _remove(self, address: str) -> None:
        if (listing := self._listings.pop(address, None)) is not None:
            self._size -= listing.size
