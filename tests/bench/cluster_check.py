"""What the cluster check of one idle replica node costs a large database."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Final

from proxy.postgres.schema import SYNC_INDEXES, UPDATE_TIMESTAMP_INDEX
from proxy.roles import Role
from tests.bench.environment import Deployment, Environment
from tests.bench.measurement import tree_cpu_seconds
from tests.bench.report import Report, console
from tests.bench.sizes import sized

SPLITS: Final = sized(1_000_000, smoke=1000)
# Without the index, this is long enough for several scans.
UNINDEXED_SECONDS: Final = sized(420, smoke=1)
INDEXED_SECONDS: Final = sized(40, smoke=1)


async def run(environment: Environment, report: Report) -> None:
    """Measure with and without the sync index, next to Quickwit's own metastore node."""
    binary = environment.settings.quickwit
    if binary is None:
        return
    async with environment.deploy(SPLITS) as deployment:
        percent = await _measure(deployment, binary, INDEXED_SECONDS)
        report.add("Database CPU with the sync index, of one core", percent, "%", limit=1)

        database = deployment.database
        await deployment.postgres.execute(f"DROP INDEX {UPDATE_TIMESTAMP_INDEX}", database=database)
        percent = await _measure(deployment, binary, UNINDEXED_SECONDS)
        report.add("Database CPU without the sync index, of one core", percent, "%", limit=1.5)
        await deployment.postgres.execute(SYNC_INDEXES[UPDATE_TIMESTAMP_INDEX], database=database)


async def _measure(deployment: Deployment, binary: Path, seconds: float) -> float:
    """Return the percentage of a core that PostgreSQL uses, with both nodes on one server.

    This is an upper bound. It includes the nodes' probes, and the work that a standby would do.
    """
    primary = await deployment.start_quickwit(binary)
    replica = await deployment.start_node(
        Role.READ_REPLICA, primary=[primary.address], forward=False, cache={"enabled": False}
    )
    before = tree_cpu_seconds(deployment.postgres.pid)
    started = time.monotonic()
    with console.status("Observing the check"):
        await asyncio.sleep(seconds)
    cpu_seconds = tree_cpu_seconds(deployment.postgres.pid) - before
    elapsed = time.monotonic() - started
    await replica.terminate()
    await primary.kill()
    return 100 * cpu_seconds / elapsed
