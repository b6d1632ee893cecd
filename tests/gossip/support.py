"""Members, messages and running agents for the tests of gossip."""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from ipaddress import ip_address
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import Any

from proxy.config import NodeConfig
from proxy.gossip.agent import GossipAgent, ViewListener
from proxy.gossip.messages import (
    KeyRecord,
    Message,
    MessageKind,
    NodeDelta,
    decode,
    write_digest,
    write_header,
)
from proxy.gossip.protocol import GossipProtocol
from proxy.gossip.settings import GossipSettings
from proxy.gossip.view import ClusterView, MemberStatus, MemberView
from proxy.gossip.wire import BlockCodec, Digest, Endpoint, MemberId, write_string
from proxy.roles import Role

VECTORS: list[dict[str, Any]] = json.loads(Path(__file__).with_name("vectors.json").read_text())[
    "vectors"
]
CODEC = BlockCodec()
CLUSTER = GossipSettings().cluster_id
SOURCE: Endpoint = ("192.0.2.7", 7280)
KEYS = {
    "enabled_services": "metastore",
    "grpc_advertise_addr": "10.0.0.2:7281",
    "readiness": "READY",
}


def member_id(name: str, generation: int = 1, host: int = 1) -> MemberId:
    """Return a member ID at 10.0.0.`host`."""
    return MemberId(name, generation, ip_address(f"10.0.0.{host}"), 7280)


ME, PEER, OTHER = member_id("me"), member_id("peer", host=2), member_id("other", host=3)


# Messages


def digest_of(*entries: tuple[MemberId, int, int, int]) -> Digest:
    """Return a digest of (id, heartbeat, last_gc_version, max_version)."""
    return {entry[0].raw: entry[1:] for entry in entries}


def syn(digest: Digest, *, version: int = 0, cluster_id: str = CLUSTER) -> Message:
    return Message(MessageKind.SYN, version, digest, cluster_id=cluster_id)


def ack(*delta: NodeDelta, version: int = 0) -> Message:
    return Message(MessageKind.ACK, version, delta=list(delta))


def node_delta(member: MemberId, keys: Mapping[str, str]) -> NodeDelta:
    """Return the whole state of a member with these keys."""
    records = [KeyRecord(key, value, n, 0) for n, (key, value) in enumerate(keys.items(), 1)]
    return NodeDelta(member.raw, 0, 0, len(records), records)


def encode(message: Message) -> bytes:
    """Encode a message, whatever its length."""
    version, data = message.protocol_version, write_header(message.kind, message.protocol_version)
    if message.kind in {MessageKind.SYN, MessageKind.SYN_ACK}:
        data += write_digest(message.digest, version, CODEC)
    if message.kind is MessageKind.SYN:
        data += write_string(message.cluster_id)
    if message.kind in {MessageKind.SYN_ACK, MessageKind.ACK}:
        data += CODEC.write(b"".join(each for node in message.delta for each in node.operations()))
    return data


# One member without a network


def protocol(
    me: MemberId = ME, keys: Mapping[str, str] | None = None, *, seed: int = 1, **settings: Any
) -> GossipProtocol:
    """Return a member of the default cluster that starts at the time 0."""
    return GossipProtocol(me, GossipSettings(**settings), keys or {}, now=0.0, rng=Random(seed))


def send(node: GossipProtocol, message: Message, now: float = 0.0) -> Message | None:
    """Send a message to a member; return its answer, which must go to the sender."""
    answers = node.receive(now, encode(message), SOURCE)
    assert all(datagram.to == SOURCE for datagram in answers)
    return decode(answers[0].data, CODEC) if answers else None


def send_heartbeats(
    node: GossipProtocol, *heartbeats: tuple[MemberId, int], now: float = 0.0
) -> Digest:
    """Send a member some heartbeats; return the digest in its answer."""
    answer = send(node, syn(digest_of(*((who, beat, 0, 0) for who, beat in heartbeats))), now)
    assert answer is not None
    return answer.digest


def make_live(node: GossipProtocol, who: MemberId, now: float = 0.0, first: int = 1) -> None:
    """Send three rising heartbeats of a member, one per second."""
    for number in range(3):
        send_heartbeats(node, (who, first + number), now=now + number)
    node.tick(now + 2.0)


def live(view: ClusterView | None) -> set[str]:
    return set() if view is None else {each.node_id for each in view.members if each.is_live}


def get(view: ClusterView | None, node_id: str) -> MemberView:
    """Return a member that must be there."""
    member = None if view is None else view.get(node_id)
    assert member is not None, f"{node_id} is not known"
    return member


# Views


def member_view(
    node_id: str,
    services: str | None,
    keys: Mapping[str, str] = MappingProxyType({}),
    *,
    host: str = "10.0.0.1",
    status: MemberStatus = MemberStatus.READY,
    is_self: bool = False,
    generation: int = 1,
) -> MemberView:
    """Return a member; `services` of None are not published."""
    published = {"grpc_advertise_addr": f"{host}:7281", "readiness": "READY", **keys}
    if services is not None:
        published["enabled_services"] = services
    address = f"{host}:7280"
    return MemberView(node_id, generation, address, status, 0.0, published, is_self=is_self)


def cluster_view(*members: MemberView, **more: Any) -> ClusterView:
    return ClusterView("cluster-a", tuple(sorted(members, key=lambda each: each.node_id)), **more)


# Running agents

INTERVAL = 0.05


def agent(
    node_id: str,
    *seeds: GossipAgent | str,
    keys: Mapping[str, str] | None = None,
    cluster_id: str = "cluster-a",
    interval: float = INTERVAL,
    listen: str = "127.0.0.1",
    advertise: str | None = None,
    port: int = 0,
    on_view: ViewListener = lambda _view: None,
) -> GossipAgent:
    """Return an agent on the loopback interface. A seed may be an open agent."""
    config = NodeConfig(
        Role.METASTORE,
        cluster_id=cluster_id,
        node_id=node_id,
        gossip_listen_port=port,
        gossip_interval=interval,
        peer_seeds=tuple(one if isinstance(one, str) else f"127.0.0.1:{one.port}" for one in seeds),
    )
    return GossipAgent(
        config,
        {node_id: keys or {"readiness": "READY"}},
        listen=ip_address(listen),
        advertise=ip_address(advertise or listen),
        generation=time.time_ns(),
        on_view=on_view,
    )


@asynccontextmanager
async def running(*arguments: Any, **options: Any) -> AsyncIterator[GossipAgent]:
    """Run an agent; see `agent`."""
    made = agent(*arguments, **options)
    made.open()
    try:
        yield made
    finally:
        await made.close()
