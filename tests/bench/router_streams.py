"""A router's memory with unread lists, and its time to relay one, next to the previous release."""

from __future__ import annotations

import asyncio
import statistics
import time
from contextlib import AsyncExitStack
from typing import Final

from proxy.roles import Role
from tests.bench import corpus, scripted_backend
from tests.bench.caller import Caller
from tests.bench.environment import Deployment, Environment
from tests.bench.measurement import peak_memory_mib
from tests.bench.report import Report
from tests.server.support import start_search, unbuffered_channel
from tests.support.optional import present
from tests.support.processes import NodeProcess
from tests.upgrade.releases import CURRENT, PREVIOUS_VERSION, Release, install

UNREAD_LISTS: Final = 150
UNREAD_SECONDS: Final = 8
# The chart's former limit, which the changelog of 1.2 lets operators keep.
MEMORY_LIMIT_MIB: Final = 512
# The limit of the relay time, relative to the previous release, by round-trip time in milliseconds.
RELAY_LIMITS: Final = {0: 2.2, 2: 2.2, 20: None}

_REQUEST: Final = corpus.list_splits(corpus.LARGE_INDEX)


async def run(environment: Environment, report: Report) -> None:
    """Put a router of each release in front of a primary node, and of faster scripted backends."""
    releases = {"this version": CURRENT, PREVIOUS_VERSION: install(PREVIOUS_VERSION)}
    async with environment.deploy() as deployment:

        async def compare(name: str, backend: str, limit: float | None) -> None:
            routers = [await _start_router(deployment, item, backend) for item in releases.values()]
            current, previous = await _relay_seconds(routers, environment.settings.rounds)
            report.add_ratio(f"{name}, vs. {PREVIOUS_VERSION}", current, previous, "s", limit=limit)
            for router in routers:
                router.kill()

        primary = await deployment.start_node(Role.METASTORE)
        await compare("Relaying a primary node's list", primary.address, RELAY_LIMITS[0])
        for round_trip_ms, limit in RELAY_LIMITS.items():
            _, backend = deployment.start_baseline(scripted_backend.__name__, str(round_trip_ms))
            await compare(f"Relaying 64 MiB, {round_trip_ms} ms round trip", backend, limit)

        for version, release in releases.items():
            for callers, connections in (("one connection", 1), ("50 connections", 50)):
                process, backend = deployment.start_baseline(scripted_backend.__name__, "0")
                router = await _start_router(deployment, release, backend)
                await _leave_unread(router, connections)
                name = f"Peak router memory, {UNREAD_LISTS} unread lists, {callers}, {version}"
                limit = MEMORY_LIMIT_MIB if release is CURRENT else None
                report.add(name, peak_memory_mib(present(router.pid)), "MiB", limit=limit)
                router.kill()
                await process.wait(0)


async def _start_router(deployment: Deployment, release: Release, backend: str) -> NodeProcess:
    """Start a router, and warm up its connection so that gRPC has measured the bandwidth."""
    router = await deployment.add_node(Role.ROUTER, discovery="static", primary=[backend])
    await release.start(router)
    async with Caller(router.address) as caller:
        await caller.drain(_REQUEST)
    return router


async def _relay_seconds(routers: list[NodeProcess], rounds: int) -> list[float]:
    """Return each router's median time for one list. The routers take turns."""
    samples: list[list[float]] = [[] for _ in routers]
    for _ in range(rounds):
        for router, seconds in zip(routers, samples, strict=True):
            async with Caller(router.address) as caller:
                started = time.perf_counter()
                await caller.drain(_REQUEST)
                seconds.append(time.perf_counter() - started)
    return [statistics.median(seconds) for seconds in samples]


async def _leave_unread(router: NodeProcess, connections: int) -> None:
    async with AsyncExitStack() as stack:
        streams = []
        for _ in range(connections):
            channel = await stack.enter_async_context(unbuffered_channel(router.address))
            count = UNREAD_LISTS // connections
            streams += [start_search(channel, corpus.LARGE_INDEX) for _ in range(count)]
        await asyncio.sleep(UNREAD_SECONDS)
