"""Monitors of a node's database, with short intervals."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from proxy.config import NodeConfig, PoolSettings, PostgresFlags, ProxySettings, parse_postgres_uri
from proxy.postgres import Database
from proxy.replication.heartbeat import HeartbeatWriter
from proxy.replication.monitor import DatabaseMonitor
from proxy.roles import Role
from proxy.telemetry.metrics import Metrics
from tests.support.waiting import until

BEAT = 0.2


def create_monitor(
    role: Role,
    uri: str,
    *,
    node_id: str = "node-1",
    heartbeat: float | None = BEAT,
    flags: PostgresFlags | None = None,
    pool: PoolSettings | None = None,
) -> tuple[Database, DatabaseMonitor]:
    """Return a database and its monitor, both at rest."""
    config = NodeConfig(
        role=role,
        node_id=node_id,
        postgres=flags or PostgresFlags(),
        pool=pool or PoolSettings(),
        proxy=ProxySettings(heartbeat_interval=heartbeat, probe_interval=0.1),
    )
    is_primary = role is Role.METASTORE
    database = Database(
        parse_postgres_uri(uri), config.pool, read_only=not is_primary, needs_primary=is_primary
    )
    return database, DatabaseMonitor(
        database, config, Metrics(role), on_change=lambda: None, on_heartbeat=lambda *_: None
    )


@asynccontextmanager
async def monitoring(
    role: Role, uri: str, *, wait: bool = True, node_id: str = "node-1", **options: Any
) -> AsyncIterator[tuple[Database, DatabaseMonitor]]:
    """Run a monitor; wait until there is no problem unless told not to."""
    database, monitor = create_monitor(role, uri, node_id=node_id, **options)
    task = asyncio.create_task(monitor.run(HeartbeatWriter(node_id, "cluster", 1)))
    try:
        if wait:
            await until(lambda: task.done() or is_ready(monitor), lambda: monitor.report)
        yield database, monitor
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        await database.close()


def is_ready(monitor: DatabaseMonitor) -> bool:
    """Return whether the node could serve from its database."""
    return not (monitor.report.problem or monitor.report.schema_problem)


async def stays_ready(monitor: DatabaseMonitor, probes: int = 5) -> None:
    """Wait for some probes that succeed, and see that the node could serve all the time."""
    clocks: set[float] = set()

    def is_probed() -> bool:
        assert is_ready(monitor), monitor.report
        clocks.update([monitor.position.clock] if monitor.position else [])
        return len(clocks) > probes

    await until(is_probed)


async def lag_is(monitor: DatabaseMonitor, condition: Callable[[float], bool]) -> None:
    """Wait until the lag is known and meets a condition."""
    await until(lambda: monitor.lag is not None and condition(monitor.lag), lambda: monitor.lag)
