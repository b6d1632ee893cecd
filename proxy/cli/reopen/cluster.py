"""Asks a cluster's indexers for their queues, and its primary nodes for their shards.

Only Quickwit's `GetDebugInfo` tells where a queue starts. See `debug_info` in `ingester.rs` of
`quickwit-ingest`. Its response includes the node's config, so it must never be printed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

import msgspec
from google.protobuf.message import DecodeError

from proxy import errors, ids
from proxy.addresses import Target, parse_target
from proxy.cli.node_client import NodeClient, find_grpc_address
from proxy.client.channel import get_debug_info
from proxy.config import NodeConfig
from proxy.gossip.messages import DELETED
from proxy.gossip.view import MemberStatus, MemberView
from proxy.metastore.checkpoints import EOF_PREFIX
from proxy.metastore.ingest_queues import INGEST_SOURCE_ID, ShardKey
from proxy.upstream.announced_shards import AnnouncedShards
from proxy.upstream.shard_positions import batch_requests, list_positions

CALL_TIMEOUT_SECONDS: Final = 30.0
# Quickwit's own limit. Each response includes the gossip state of the whole cluster.
_MAX_DEBUG_INFO_BYTES: Final = 100 * 1024 * 1024
# The command may share a replica node's memory limit.
_MAX_CONCURRENT_CALLS: Final = 4
_INGESTER_STATUS_KEY: Final = "ingester.status"
_CALL_ERRORS: Final = (ConnectionError, errors.MetastoreError)


class Queue(msgspec.Struct, frozen=True):
    """One indexer's copy of a shard.

    Attributes:
        truncated: The position up to which documents were published, and have been dropped.
        last: The position of the last document, or None if only gossip knows of the queue.
        follower_id: Set only with Quickwit 0.9's `replication_factor: 2`.
    """

    index_uid: str
    source_id: str
    shard_id: str
    truncated: str = msgspec.field(name="truncation_position_inclusive")
    last: str | None = msgspec.field(name="replication_position_inclusive")
    leader_id: str = ""
    follower_id: str | None = None

    def __post_init__(self) -> None:
        """Reject a malformed index UID."""
        ids.index_uid_message(self.index_uid)


class _Ingester(msgspec.Struct):
    status: str
    shards: dict[str, list[Queue]]


class _NodeConfig(msgspec.Struct):
    node_id: str


class _DebugInfo(msgspec.Struct):
    node_config: _NodeConfig
    ingester: _Ingester


@dataclass(slots=True)
class QueueList:
    """The unfinished queues of the ingest API.

    Attributes:
        indexers: The IDs of the indexers that have listed theirs.
        failures: Why each of the others has not, by ID. `queues` has what they last announced.
    """

    queues: dict[ShardKey, Queue] = field(default_factory=dict)
    indexers: list[str] = field(default_factory=list)
    failures: dict[str, str] = field(default_factory=dict)


class Cluster:
    """The members that one node knows through gossip, whether or not they are running."""

    def __init__(self, members: Iterable[MemberView], config: NodeConfig) -> None:
        self._generations = sorted(members, key=lambda member: (member.node_id, member.generation))
        self._members = {member.node_id: member for member in self._generations}.values()
        self._config = config

    @classmethod
    async def discover(cls, node: Target, config: NodeConfig) -> Self:
        """Ask one of our nodes for the members. The errors are those of `NodeClient`."""
        client = NodeClient(await find_grpc_address(node, config), config)
        members = []
        for state in await client.fetch_cluster_state():
            keys = {item.key: item.value for item in state.key_values if item.status != DELETED}
            identity = state.chitchat_id
            members.append(
                MemberView(
                    identity.node_id,
                    identity.generation_id,
                    identity.gossip_advertise_addr,
                    MemberStatus.UNKNOWN,
                    since=0.0,
                    keys=keys,
                )
            )
        return cls(members, config)

    async def list_queues(self) -> QueueList:
        """Ask every indexer, except those that have emptied their queues to shut down."""
        result = QueueList()
        copies: list[Queue] = []
        limit = asyncio.Semaphore(_MAX_CONCURRENT_CALLS)

        async def ask(member: MemberView) -> None:
            try:
                async with limit:
                    copies.extend(await self._ask_indexer(member))
                result.indexers.append(member.node_id)
            except _CALL_ERRORS as error:
                if member.keys.get(_INGESTER_STATUS_KEY) != "decommissioned":
                    result.failures[member.node_id] = str(error)

        await asyncio.gather(*(ask(member) for member in self._members if member.is_indexer))
        if result.failures:
            copies += self._recall_queues(result.failures)
        # Of two copies of a queue, the one that has dropped more decides where indexing resumes.
        for queue in sorted(copies, key=lambda copy: (copy.truncated, copy.last or "")):
            key = ShardKey(queue.index_uid, queue.shard_id)
            if queue.truncated.startswith(EOF_PREFIX):
                result.queues.pop(key, None)
            else:
                result.queues[key] = queue
        return result

    async def list_shards(self, index_uids: Sequence[str]) -> dict[str, dict[ShardKey, str]]:
        """Return the positions that each responding primary node lists, by node ID.

        Raises:
            Unavailable: No primary node responds.
        """
        responses = {}
        failures = []

        async def ask(member: MemberView) -> None:
            positions: dict[ShardKey, str] = {}
            try:
                async with self._client(member).connect() as channel:
                    for request in batch_requests(index_uids):
                        positions |= await list_positions(channel, request, CALL_TIMEOUT_SECONDS)
                responses[member.node_id] = positions
            except (*_CALL_ERRORS, DecodeError) as error:
                failures.append(f"{member.node_id}: {error}")

        await asyncio.gather(*(ask(member) for member in self._members if member.is_primary))
        if not responses:
            reason = "; ".join(failures) or "gossip lists none"
            raise errors.Unavailable(
                f"no primary node can confirm which database Quickwit uses ({reason}): "
                "run the command again when one is ready"
            )
        return responses

    def _recall_queues(self, node_ids: Collection[str]) -> list[Queue]:
        """Return the queues that some indexers have announced.

        An indexer cannot start without the control plane, which would then delete its unlisted
        queues. An announced position can be one publish behind, which only risks duplicates.
        """
        announced = AnnouncedShards()
        leaders: dict[ShardKey, str] = {}
        for member in self._generations:
            for key, value in member.keys.items():
                announced.add(key, value, lists_queues=member.node_id in node_ids)
            leaders |= dict.fromkeys(announced.queues - leaders.keys(), member.node_id)
        return [
            Queue(
                index_uid=shard.index_uid,
                source_id=INGEST_SOURCE_ID,
                shard_id=shard.shard_id,
                truncated=announced.positions.get(shard, ""),
                last=None,
                leader_id=leader_id,
            )
            for shard, leader_id in leaders.items()
        ]

    async def _ask_indexer(self, member: MemberView) -> list[Queue]:
        try:
            async with self._client(member).connect(min_size=_MAX_DEBUG_INFO_BYTES) as channel:
                document = await get_debug_info(channel, "indexer", CALL_TIMEOUT_SECONDS)
            info = msgspec.json.decode(document, type=_DebugInfo)
        except (DecodeError, msgspec.DecodeError, UnicodeError):
            raise ConnectionError("its response has an unknown format") from None
        if info.node_config.node_id != member.node_id:
            raise ConnectionError("another node now has its address")
        if info.ingester.status == "initializing":
            raise ConnectionError("it is still loading its queues")
        return [
            msgspec.structs.replace(queue, leader_id=queue.leader_id or member.node_id)
            for queues in info.ingester.shards.values()
            for queue in queues
            if queue.source_id == INGEST_SOURCE_ID
        ]

    def _client(self, member: MemberView) -> NodeClient:
        if member.grpc_address is None:
            raise ConnectionError("gossip has no address for it")
        return NodeClient(parse_target(member.grpc_address), self._config)
