"""The gossip protocol of one member, without sockets, clocks and threads.

Source: `server.rs` and `lib.rs` of chitchat. An exchange has three messages: SYN (a digest of what
the sender knows), SYN_ACK (what the sender lacks, and a digest), ACK (what the answering member
lacks). Nobody remembers what was sent, so any message may be lost, repeated, late or forged.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Final, NamedTuple

from proxy.addresses import join_address
from proxy.gossip.members import Member, Members, MemberSnapshot
from proxy.gossip.messages import MessageKind, NodeDelta, decode, write_digest, write_header
from proxy.gossip.settings import GossipSettings
from proxy.gossip.state import Applied, build_delta
from proxy.gossip.view import ClusterView, find_gone
from proxy.gossip.wire import (
    MAX_DATAGRAM,
    UNKNOWN_MEMBER,
    BlockCodec,
    DecodeError,
    Digest,
    Endpoint,
    MemberId,
    write_string,
)

log = logging.getLogger(__name__)

# The live members that get a SYN in each interval.
FANOUT: Final = 3
# Chitchat has no bound on digests, and fails when one fills a datagram.
MAX_DIGEST_BYTES: Final = 60_000
# For so many seconds what others do wrong is in the view, and of so many of them.
FAULT_MEMORY: Final = 60.0
_MAX_FAULTS: Final = 10
_MAX_TEXT: Final = 255
_MAX_PEERS_LOGGED: Final = 1_000


class Datagram(NamedTuple):
    """A datagram to send, at most 65,507 bytes."""

    to: Endpoint
    data: bytes


class GossipProtocol:
    """One member's state and rules: datagrams in, datagrams and views of the cluster out.

    `now` is always monotonic seconds. Not thread-safe. `counters` has these events, also for
    metrics:

    received, sent              datagrams
    malformed                   datagrams that were dropped
    wrong_cluster, bad_cluster  SYNs of another cluster that this node refused, and the reverse
    digests_cut                 digests without room for all members
    own_deltas                  deltas of this very node with keys that it never wrote
    unknown_deltas              deltas of members that no digest named
    rejected_deltas             deltas with nothing new, or with gaps
    resets                      copies of a member's keys that were replaced as a whole
    members_dropped             members beyond the limits
    members_forgotten           members that were silent for too long
    keys_dropped                deltas that were cut at the limits
    """

    def __init__(
        self,
        self_id: MemberId,
        settings: GossipSettings,
        keys: Mapping[str, str],
        *,
        now: float,
        rng: Random,
    ) -> None:
        """Start with the node's own keys, in this order."""
        self.settings = settings
        self.counters: Counter[str] = Counter()
        self.members = Members(self_id, settings, self.counters, now=now)
        self._me = self.members.me
        self._rng = rng
        self._codec = BlockCodec()
        self._view = ClusterView(settings.cluster_id, ())
        # When somebody last did something wrong, by the field of the view that says so.
        self._faults: dict[tuple[str, str], float] = {}
        self._logged: set[tuple[str, str]] = set()
        self.set_keys(keys)

    def add_member(self, node_id: str, keys: Mapping[str, str], now: float) -> None:
        """Speak for one more member, at the node's own address."""
        self.members.add_own(replace(self._me.id, node_id=node_id), now)
        self.set_keys(keys, node_id)

    def set_keys(self, keys: Mapping[str, str], node_id: str | None = None) -> None:
        """Write keys of this node, or of a member that was added."""
        member = next(one for one in self.members.own if node_id in (None, one.id.node_id))
        for key, value in keys.items():
            member.state.set(key, value)
        self.members.has_news = True

    def tick(
        self, now: float, seeds: Collection[Endpoint] = (), *, after_pause: bool = False
    ) -> list[Datagram]:
        """Do the work of one interval, and return the SYNs to send.

        `seeds` are (ip, port) pairs; the node's own address among them is ignored. `after_pause`:
        this node did not run for a while, so the silence of others says nothing yet.
        """
        self._raise_heartbeats()
        for member in self.members:
            member.state.collect_garbage(now, self.settings.key_grace)
        peers = self._choose_peers(seeds)
        syns = {is_local: self._write_syn(is_local) for is_local in set(map(_is_local, peers))}
        if not after_pause:
            self.members.refresh(now)
        # They are forgotten with time.
        self.members.has_news |= bool(self._faults)
        self.counters["sent"] += len(peers)
        return [Datagram(peer, syns[_is_local(peer)]) for peer in peers]

    def receive(self, now: float, data: bytes, source: Endpoint) -> list[Datagram]:
        """Process a datagram, and return the answer to `source`, if any. Never raises."""
        self.counters["received"] += 1
        try:
            message = decode(data, self._codec)
        except DecodeError:
            self.counters["malformed"] += 1
            return []
        self._raise_heartbeats()
        version, is_local = message.protocol_version, _is_local(source)
        match message.kind:
            case MessageKind.SYN if message.cluster_id != self.settings.cluster_id:
                self.counters["wrong_cluster"] += 1
                self._log_once(
                    "a node of another cluster sends gossip to this one: it is refused",
                    source,
                    cluster_id=message.cluster_id[:_MAX_TEXT],
                )
                answer = write_header(MessageKind.BAD_CLUSTER, version)
            case MessageKind.SYN:
                self._record_heartbeats(message.digest, now, is_local)
                answer = write_header(MessageKind.SYN_ACK, version)
                answer += self._write_digest(version, is_local)
                answer += self._write_delta(message.digest, MAX_DATAGRAM - len(answer), is_local)
            case MessageKind.SYN_ACK:
                self._record_heartbeats(message.digest, now, is_local)
                self._apply(message.delta, message.digest, now, source)
                answer = write_header(MessageKind.ACK, version)
                answer += self._write_delta(message.digest, MAX_DATAGRAM - len(answer), is_local)
            case MessageKind.ACK:
                self._apply(message.delta, {}, now, source)
                return []
            case MessageKind.BAD_CLUSTER:
                self.counters["bad_cluster"] += 1
                self._note_fault("refused_by", endpoint_text(source), now)
                return []
        self.counters["sent"] += 1
        return [Datagram(source, answer)]

    def _note_fault(self, field: str, who: str, now: float) -> None:
        if len(self._faults.keys() | {(field, who)}) <= _MAX_FAULTS:
            self._faults[field, who] = now
            self.members.has_news = True

    def _list_faults(self, field: str) -> tuple[str, ...]:
        return tuple(sorted(who for name, who in self._faults if name == field))

    def _raise_heartbeats(self) -> None:
        for member in self.members.own:
            member.heartbeat += 1

    def _choose_peers(self, seeds: Collection[Endpoint]) -> list[Endpoint]:
        """Return who gets a SYN: live members, now and then a silent one and a seed."""
        mine, rng = self._me.endpoint, self._rng
        # Dictionaries, because sets have no order that a seeded run could repeat.
        others = [member for member in self.members if member.endpoint != mine]
        live = list(dict.fromkeys(member.endpoint for member in others if member.is_live))
        silent = list(dict.fromkeys(member.endpoint for member in others if not member.is_live))
        other_seeds = [seed for seed in seeds if seed != mine]
        pool = live or silent
        peers: list[Endpoint] = list(rng.sample(pool, FANOUT) if len(pool) > FANOUT else pool)
        has_seed = any(seed in peers for seed in other_seeds)
        if silent and len(silent) / (len(live) + 1) > rng.random():
            peers.append(rng.choice(silent))
        if other_seeds and (not has_seed or len(live) < len(other_seeds)):
            known = len(live) + len(silent)
            if not live or len(other_seeds) / known > rng.random():
                peers.append(rng.choice(other_seeds))
        return list(dict.fromkeys(peers))

    def _published(self, is_local: bool) -> list[Member]:
        """Return the members that digests and deltas contain.

        At a loopback address others would find themselves: only this host (`is_local`) learns it.
        """
        members = [member for member in self.members if not member.is_zombie]
        return members if is_local else [member for member in members if not member.is_loopback]

    def _write_syn(self, is_local: bool) -> bytes:
        version = self.settings.protocol_version
        syn = write_header(MessageKind.SYN, version) + self._write_digest(version, is_local)
        return syn + write_string(self.settings.cluster_id)

    def _write_digest(self, version: int, is_local: bool) -> bytes:
        """Return the encoded digest of all members.

        When they need too much room, it has those that were alive last.
        """
        members = self._published(is_local)
        digest = self._encode_digest(members, version)
        if len(digest) <= MAX_DIGEST_BYTES:
            return digest
        self.counters["digests_cut"] += 1
        self._log_once("the cluster has too many members for one datagram of gossip")
        members.sort(key=lambda one: (one.is_own, one.is_live, one.rises[-1]), reverse=True)
        while len(digest) > MAX_DIGEST_BYTES:
            members = members[: int(0.98 * len(members) * MAX_DIGEST_BYTES / len(digest))]
            digest = self._encode_digest(members, version)
        return digest

    def _encode_digest(self, members: Iterable[Member], version: int) -> bytes:
        digest = {
            one.id.raw: (one.heartbeat, one.state.last_gc_version, one.state.max_version)
            for one in members
        }
        return write_digest(digest, version, self._codec)

    def _write_delta(self, digest: Digest, budget: int, is_local: bool) -> bytes:
        states = [(member.id.raw, member.state) for member in self._published(is_local)]
        return build_delta(states, digest, budget, rng=self._rng, codec=self._codec)

    def _record_heartbeats(self, digest: Digest, now: float, is_local: bool) -> None:
        for node_id in self.members.record_heartbeats(digest, now, is_local=is_local):
            self._note_fault("misplaced", node_id, now)

    def _apply(
        self, delta: Sequence[NodeDelta], digest: Digest, now: float, source: Endpoint
    ) -> None:
        """Copy the keys in a delta. Nobody else writes the keys of this node."""
        if not delta:
            return
        limits = self.settings.limits
        room = limits.total_bytes - sum(member.state.size for member in self.members)
        for node in delta:
            member = self.members.get(node.raw)
            if member is None:
                self.counters["unknown_deltas"] += 1
                continue
            if member.is_own:
                # An answer to an old digest returns keys that this node has written.
                if node.max_version > member.state.max_version:
                    self.counters["own_deltas"] += 1
                    self._log_once("a peer has keys of this very node that it never wrote", source)
                continue
            state, size = member.state, member.state.size
            applied = state.apply(
                node,
                now,
                max_keys=limits.keys,
                max_size=min(limits.member_bytes, size + room),
                sender_version=digest.get(node.raw, UNKNOWN_MEMBER)[2],
            )
            room -= state.size - size
            if applied is Applied.REJECTED:
                self.counters["rejected_deltas"] += 1
                continue
            self.members.has_news = True
            if applied is Applied.RESET:
                member.heartbeat = 0
                self.counters["resets"] += 1
            if state.max_version < node.max_version:
                self.counters["keys_dropped"] += 1

    def view(self, now: float) -> ClusterView:
        """Return the members as they are now; the same object until something changes."""
        if not self.members.has_news:
            return self._view
        self.members.has_news = False
        self._faults = {fault: at for fault, at in self._faults.items() if now - at < FAULT_MEMORY}
        nodes = self.members.runs()
        duplicates = [runs for runs in nodes if len(self.members.find_running(runs)) > 1]
        current = map(self.members.find_current, nodes)
        found = [each.view(now, is_self=each is self._me) for each in current]
        members = [each for each in found if not each.is_fallback]
        gone = find_gone(members, now)
        gone_ids = {each.node_id for each in gone}
        view = ClusterView(
            self.settings.cluster_id,
            tuple(each for each in members if each.node_id not in gone_ids),
            gone=gone,
            fallback_members=tuple(each for each in found if each.is_fallback),
            duplicates=tuple(runs[0].id.node_id for runs in duplicates),
            refused_by=self._list_faults("refused_by"),
            misplaced=self._list_faults("misplaced"),
        )
        if self._view != view:
            self._view = view
        return self._view

    def snapshot(self) -> list[MemberSnapshot]:
        """Return the keys of all members that have some."""
        snapshots = [member.snapshot() for member in self.members]
        return [snapshot for snapshot in snapshots if snapshot.records]

    def _log_once(self, message: str, peer: Endpoint | None = None, **extra: str) -> None:
        """Log a warning once for each host that causes it."""
        about = message, peer[0] if peer else ""
        if about not in self._logged and len(self._logged) < _MAX_PEERS_LOGGED:
            self._logged.add(about)
            address = endpoint_text(peer) if peer else ""
            log.warning(message, extra={"peer": address, **extra})


def _is_local(endpoint: Endpoint) -> bool:
    """Whether an endpoint is on this very host, by a loopback address."""
    return endpoint[0].removeprefix("::ffff:").startswith("127.") or endpoint[0] == "::1"


def endpoint_text(endpoint: Endpoint) -> str:
    """Return an endpoint as `ip:port`; an IPv4 address that IPv6 maps as IPv4."""
    return join_address(endpoint[0].removeprefix("::ffff:"), endpoint[1])
