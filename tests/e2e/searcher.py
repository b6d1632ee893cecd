"""Searchers as Quickwit's are: how they find the nodes that they read from, and how they read.

Source: `compute_cluster_change_events` of `quickwit-cluster`, `balance_channel_for_service` of
`quickwit-serve`, and the retries of `quickwit-metastore`.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import grpc

from proxy.gossip import ClusterView, MemberView
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import RPCS
from tests.gossip.support import running
from tests.support.cluster import Cluster
from tests.support.waiting import until

# How Quickwit's clients try again; seconds.
ATTEMPTS: Final = 3
TIMEOUT: Final = 10.0
FIRST_PAUSE: Final = 1.0
# The calls of one client at once; others wait for their turn, and that counts for their timeout.
CONCURRENCY: Final = 6
INTERVAL: Final = 0.1

INDEX = pb.IndexMetadataRequest(index_id="web-logs").SerializeToString()


class ServicePool:
    """The addresses of one service that a Quickwit node calls.

    Searchers with `use_metastore_read_replica: true` read from those of `metastore_read_replica`. A
    member joins when it becomes ready, with the services that it has then, and leaves with its
    address when it ceases to be. `changes` are the pools since the start, with their times.
    """

    def __init__(self, service: str = "metastore_read_replica") -> None:
        self._service = service
        self.addresses: frozenset[str] = frozenset()
        self.changes: list[tuple[float, frozenset[str]]] = []
        self._ready: dict[str, MemberView] = {}

    def update(self, view: ClusterView) -> None:
        """Follow a change of the cluster. Quickwit knows nothing of stand-ins."""
        members = {
            one.node_id: one for one in (*view.members, *view.fallback_members) if one.is_ready
        }
        addresses = set(self.addresses)
        for node_id, old in tuple(self._ready.items()):
            new = members.get(node_id)
            if new is None or new.generation != old.generation:
                del self._ready[node_id]
                addresses -= self._addresses_of(old)
        for node_id, new in members.items():
            # Of a member that stays ready nothing is read again.
            if node_id not in self._ready:
                self._ready[node_id] = new
                addresses |= self._addresses_of(new)
        if addresses != self.addresses:
            self.addresses = frozenset(addresses)
            self.changes.append((time.monotonic(), self.addresses))

    def _addresses_of(self, member: MemberView) -> set[str]:
        return {str(member.grpc_address)} if self._service in member.services else set()


@asynccontextmanager
async def service_pool(
    cluster: Cluster, interval: float, *service: str
) -> AsyncIterator[ServicePool]:
    """Follow a cluster by gossip, as a member of it."""
    pool = ServicePool(*service)
    keys = {
        "enabled_services": "searcher",
        "grpc_advertise_addr": "127.0.0.1:1",
        "readiness": "READY",
    }
    async with running(
        # Two members with one ID would be an error of the cluster.
        "-".join(("searcher", *service)),
        *(node.gossip_address for node in cluster.nodes),
        keys=keys,
        cluster_id=cluster.cluster_id,
        interval=interval,
        on_view=pool.update,
    ):
        yield pool


class Search(NamedTuple):
    """What the metastore cost a search: seconds from its start, and the error if it failed."""

    started: float
    seconds: float
    error: str = ""


class Searcher:
    """Begins a search every 100 ms, whatever became of the others.

    It reads from `addresses`, or from those of a pool. `served` counts answers by node.
    """

    def __init__(self, *addresses: str, pool: ServicePool | None = None) -> None:
        self.searches: list[Search] = []
        self.served: Counter[str] = Counter()
        self._addresses = addresses
        self._pool = pool
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._in_flight: Counter[str] = Counter()
        self._turns = asyncio.Semaphore(CONCURRENCY)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Searcher]:
        """Search until the end of the block; the last searches are waited for."""
        is_ending = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._begin_searches(tasks, is_ending))
            try:
                yield self
            finally:
                is_ending.set()
        for channel in self._channels.values():
            await channel.close()

    async def _begin_searches(self, tasks: asyncio.TaskGroup, is_ending: asyncio.Event) -> None:
        while not is_ending.is_set():
            tasks.create_task(self._search())
            await asyncio.sleep(INTERVAL)

    async def _search(self) -> None:
        started, error = time.monotonic(), ""
        for attempt in range(ATTEMPTS):
            try:
                # No deadline: a caller that has waited for too long resets the stream.
                async with asyncio.timeout(TIMEOUT), self._turns:
                    await self._call()
            except TimeoutError:
                error = f"no answer within {TIMEOUT:g} s"
            except grpc.aio.AioRpcError as failure:
                error = f"{failure.code().name} {failure.details()}"
            else:
                error = ""
                break
            if attempt + 1 < ATTEMPTS:
                await asyncio.sleep(FIRST_PAUSE * 2**attempt * random.uniform(0.5, 1.0))
        self.searches.append(Search(started, time.monotonic() - started, error))

    async def _call(self) -> None:
        if self._pool is not None:
            pool = self._pool
            await until(lambda: pool.addresses, timeout=TIMEOUT + 1)
            self._addresses = tuple(pool.addresses)
        two = random.sample(self._addresses, min(2, len(self._addresses)))
        address = min(two, key=lambda one: self._in_flight[one])
        self._in_flight[address] += 1
        try:
            method: Any = self._channel(address).unary_unary(RPCS["IndexMetadata"].path)
            call = method(INDEX)
            await call
            facts = dict(await call.trailing_metadata())
            self.served[str(facts["x-metastore-served-by"])] += 1
        finally:
            self._in_flight[address] -= 1

    def _channel(self, address: str) -> grpc.aio.Channel:
        if address not in self._channels:
            # Theirs connects again with each call.
            options = [(f"grpc.{which}_reconnect_backoff_ms", 100) for which in ("initial", "max")]
            self._channels[address] = grpc.aio.insecure_channel(address, options=options)
        return self._channels[address]

    def since(self, moment: float) -> list[Search]:
        """Return the searches that began after a moment and have ended."""
        return [search for search in self.searches if search.started >= moment]

    def cost(self, moment: float) -> str:
        """Return what searches cost since a moment, for the log."""
        searches = self.since(moment)
        failed = [search for search in searches if search.error]
        late = [search for search in searches if search.seconds > 0.5]
        slowest = max((search.seconds for search in searches), default=0.0)
        return (
            f"{len(searches)} searches, {len(failed)} failed, {len(late)} took over 0.5 s, "
            f"slowest {slowest:.2f} s {failed[:2]}"
        )
