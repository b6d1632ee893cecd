"""What the cluster check of one idle replica node costs a large database."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from proxy.postgres.schema import SYNC_INDEXES, UPDATE_TIMESTAMP_INDEX
from proxy.roles import Role
from proxy.upstream.cluster_check import INTERVAL_SECONDS
from tests.bench.environment import Deployment, Environment
from tests.bench.measurement import tree_cpu_seconds
from tests.bench.report import Report, console
from tests.bench.sizes import sized
from tests.support.optional import present

SPLITS: Final = sized(1_000_000, smoke=1000)
# Without the index, this is long enough for several scans.
LONG_SECONDS: Final = sized(420, smoke=1)
SHORT_SECONDS: Final = sized(40, smoke=1)


async def run(environment: Environment, report: Report) -> None:
    """Measure with and without the sync index, next to Quickwit's own metastore node."""
    binary = environment.settings.quickwit
    if binary is None:
        return
    async with environment.deploy(SPLITS) as deployment:
        primary = await deployment.start_quickwit(binary)
        baseline = await _measure(deployment, [], SHORT_SECONDS)
        report.add("Database CPU without the check, of one core", baseline, "%")

        percent = await _measure(deployment, [primary.address], SHORT_SECONDS)
        report.add("Added by the check, with the sync index", percent - baseline, "%", limit=1)

        database = deployment.database
        await deployment.postgres.execute(f"DROP INDEX {UPDATE_TIMESTAMP_INDEX}", database=database)
        percent = await _measure(deployment, [primary.address], LONG_SECONDS)
        report.add("Added by the check, without that index", percent - baseline, "%", limit=2.2)
        await deployment.postgres.execute(SYNC_INDEXES[UPDATE_TIMESTAMP_INDEX], database=database)


async def _measure(deployment: Deployment, primaries: list[str], seconds: float) -> float:
    """Return the percentage of a core that PostgreSQL uses next to an idle replica node.

    The node reads from the primary database, so this includes the work that a standby would do.
    """
    replica = await deployment.start_node(
        Role.READ_REPLICA, primary=primaries, forward=False, cache={"enabled": False}
    )
    with console.status("Observing the check"):
        # A node scans twice before it paces itself.
        await asyncio.sleep(1.5 * INTERVAL_SECONDS)
        before = tree_cpu_seconds(present(deployment.postgres.pid))
        started = time.monotonic()
        await asyncio.sleep(seconds)
    cpu_seconds = tree_cpu_seconds(present(deployment.postgres.pid)) - before
    elapsed = time.monotonic() - started
    await replica.terminate()
    return 100 * cpu_seconds / elapsed
