"""How long a read waits when its replica node is killed or frozen, next to the previous release."""

from __future__ import annotations

import asyncio
import statistics
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Final

from proxy.client.activity import IDLE_AFTER_SECONDS
from proxy.roles import Role
from tests.bench.client_lists import Application, open_application
from tests.bench.environment import Environment, wait_until_fresh
from tests.bench.report import Report
from tests.support.processes import NodeProcess
from tests.upgrade.releases import CURRENT, PREVIOUS_VERSION, install

FAULTS: Final = {"Killed": NodeProcess.kill, "Frozen": NodeProcess.freeze}
# Long enough for every client to return to the replica node, and then to become idle.
RECOVERY_SECONDS: Final = IDLE_AFTER_SECONDS + 3
LIMIT_SECONDS: Final = 3


async def run(environment: Environment, report: Report) -> None:
    """Inject each fault repeatedly. The routers and applications of both releases all see it."""
    releases = {"this version": CURRENT, PREVIOUS_VERSION: install(PREVIOUS_VERSION)}
    async with environment.deploy() as deployment, AsyncExitStack() as stack:
        primary = await deployment.start_node(Role.METASTORE)
        replica = await deployment.start_cached_replica()
        readers = {}
        for version, release in releases.items():
            router = await deployment.add_node(
                Role.ROUTER, primary=[primary.address], replicas=[replica.address]
            )
            await release.start(router)
            direct = [primary.address, replica.address]
            seeds_by_kind = {
                "router": [router.address],
                "busy client": direct,
                "idle client": direct,
            }
            for kind, seeds in seeds_by_kind.items():
                application = open_application(release, *seeds)
                readers[kind, version] = await stack.enter_async_context(application)

        for fault, inject in FAULTS.items():
            rounds = [
                await _time_failover(readers, replica, inject)
                for _ in range(environment.settings.rounds)
            ]
            for (kind, version), times in zip(readers, zip(*rounds, strict=True), strict=True):
                name = f"{fault} replica node: slowest read, {kind}, {version}"
                limit = None if version == PREVIOUS_VERSION else LIMIT_SECONDS
                detail = f"median {statistics.median(times):.2f} s"
                report.add(name, max(times), "s", limit=limit, detail=detail)

        for version in releases:
            for kind in ("router", "busy client"):
                await _recover(replica)
                reader = readers[kind, version]
                usual_seconds = await reader.time("list-quickly")
                asyncio.get_running_loop().call_later(usual_seconds / 8, replica.freeze)
                seconds, outcome = await reader.attempt("list-quickly")
                detail = f"{outcome}; usually {usual_seconds:.2f} s"
                report.add(f"Frozen during a list: {kind}, {version}", seconds, "s", detail=detail)


async def _time_failover(
    readers: dict[tuple[str, str], Application],
    replica: NodeProcess,
    inject: Callable[[NodeProcess], None],
) -> list[float]:
    await _recover(replica)
    for (kind, _), reader in readers.items():
        if kind != "idle client":
            await reader.time("read")
    inject(replica)
    return await asyncio.gather(*(reader.time("read") for reader in readers.values()))


async def _recover(replica: NodeProcess) -> None:
    replica.thaw()
    replica.start()
    await replica.wait_ready()
    await wait_until_fresh(replica)
    await asyncio.sleep(RECOVERY_SECONDS)
