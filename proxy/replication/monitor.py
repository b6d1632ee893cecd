"""The database monitor, which schedules the checks and publishes their results as one report.

A node recovers without a restart if its database starts late, goes down, is recreated or rejects
the node for a while.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import Final

from proxy import errors
from proxy.config import NodeConfig
from proxy.postgres import Database
from proxy.postgres.dedicated import DedicatedConnection
from proxy.postgres.errors import LOGIN_REJECTED
from proxy.postgres.health import SchemaHealth
from proxy.postgres.migrator import Migrator
from proxy.postgres.position import ServerPosition
from proxy.postgres.schema import MigrationState
from proxy.postgres.watchdog import check_slow_sessions
from proxy.problems import Problem, ProblemCode
from proxy.replication.heartbeat import Heartbeat, HeartbeatPublisher, HeartbeatWriter
from proxy.replication.probe import ReplicationProbe
from proxy.replication.reader import ReplicationReader
from proxy.roles import Role
from proxy.routing.database_report import DatabaseReport
from proxy.routing.freshness import Freshness, LagSource, lag_seconds
from proxy.routing.replication import PrimaryHistory
from proxy.telemetry.metrics import Metrics

# Consecutive failed probes after which the database counts as unreachable.
FAILURE_THRESHOLD: Final = 3
STARTUP_RETRY_INTERVAL_SECONDS: Final = 0.75
LOGIN_CHECK_INTERVAL_SECONDS: Final = 30.0
# How often to look for a better server if the URI has several hosts.
RESELECT_INTERVAL_SECONDS: Final = 1.8

_CERTIFICATE_UNVERIFIED: Final = (
    "the database's certificate is not verified: set `sslmode=verify-full` and `sslrootcert` in "
    "the URI"
)
_STANDBY_MISSING: Final = (
    "commits are waiting for a synchronous standby: start it, or remove it from "
    "`synchronous_standby_names` on the primary"
)
_MIGRATION_METRIC_LABELS: Final = {
    MigrationState.APPLIED: "applied",
    MigrationState.MISSING: "pending",
    MigrationState.DIRTY: "failed",
    MigrationState.MISMATCH: "failed",
    MigrationState.UNKNOWN: "unknown",
}

log = logging.getLogger(__name__)


class DatabaseMonitor:
    """Opens a node's database and monitors it.

    Attributes:
        report: The latest state of the database.
    """

    def __init__(
        self,
        database: Database,
        config: NodeConfig,
        metrics: Metrics,
        *,
        on_change: Callable[[], None],
        on_heartbeat: Callable[[Heartbeat, float], None],
        primary_history: Callable[[], PrimaryHistory | None] | None = None,
    ) -> None:
        """Create a monitor. It does nothing until `run` is called.

        Args:
            database: The database to monitor.
            config: The node's configuration.
            metrics: Receives the migration metrics.
            on_change: Called whenever `report` is replaced.
            on_heartbeat: Called with each heartbeat of another node, and its age in seconds.
            primary_history: Returns what the primary nodes report, if this node polls them.
        """
        self._database = database
        self._config = config
        self._metrics = metrics
        self._on_change = on_change
        self._on_heartbeat = on_heartbeat
        self._connection = DedicatedConnection(database, "metastore-proxy-monitor")
        self._reader = ReplicationReader(database, self._connection)
        self._probe = ReplicationProbe(
            database, self._reader, None if config.proxy.search_only else primary_history
        )
        self._schema = SchemaHealth(database, needs_sync_indexes=config.proxy.cache.enabled)
        self._problem: Problem | None = Problem(ProblemCode.STARTING, "waiting for the database")
        self._warnings: dict[ProblemCode, Problem] = {}
        self._heartbeat_at: float | None = None
        self.report = DatabaseReport(problem=self._problem, is_schema_ready=False)
        if database.uri.skips_certificate_verification:
            self._set_warning(ProblemCode.DATABASE_CERTIFICATE_UNVERIFIED, _CERTIFICATE_UNVERIFIED)

    @property
    def position(self) -> ServerPosition | None:
        """The position read by the last successful probe."""
        return self._probe.position

    @property
    def freshness(self) -> Freshness | None:
        """How current the database's data is, or None if unknown."""
        if self._database.needs_primary and self._probe.freshness is not None:
            # A primary is up to date by definition.
            return Freshness(time.monotonic(), LagSource.WAL)
        return self._probe.freshness

    @property
    def lag(self) -> float | None:
        """The database's lag in seconds, or None if unknown."""
        return lag_seconds(self.freshness, time.monotonic())

    def freshness_of(self, incarnation: str) -> Freshness | None:
        """Return `freshness`, provided that it was measured on the given run of a server."""
        if self.position is None or self.position.incarnation != incarnation:
            return None
        return self.freshness

    async def read_position(self) -> ServerPosition:
        """Query the current position. See `ReplicationReader.read_position`."""
        return await self._reader.read_position()

    async def wait_for_position(self, lsn: int, timeout: float) -> bool:
        """Wait for the WAL to be replayed. See `ReplicationReader.wait_for_position`."""
        return await self._reader.wait_for_position(lsn, timeout)

    async def run(self, writer: HeartbeatWriter) -> None:
        """Open the database, migrate it if this is a primary node, and monitor it until canceled.

        Args:
            writer: This node's identity in the heartbeats that it writes.

        Raises:
            Internal: A required migration failed.
        """
        config = self._config
        await self._retry_until_connected(self._database.open)
        migrator = None
        if config.role is Role.METASTORE and not config.postgres.skip_migrations:
            migrator = Migrator(self._database, config.postgres, self._schema, self._metrics)
            self._problem = Problem(ProblemCode.STARTING, "migrations are running")
            self._publish()
            await self._retry_until_connected(migrator.apply_required)
        with closing(self._connection):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._probe_loop())
                tasks.create_task(self._login_check_loop())
                if len(self._database.uri.hosts) > 1:
                    tasks.create_task(self._reselect_loop())
                if self._database.needs_primary and config.proxy.heartbeat_interval is not None:
                    tasks.create_task(self._heartbeat_loop(writer, config.proxy.heartbeat_interval))
                if migrator is not None:
                    tasks.create_task(migrator.maintain_indexes())

    async def _retry_until_connected(self, operation: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await operation()
            except errors.Connection as error:
                self._problem = _connection_problem(error)
                self._publish()
                await _sleep_with_jitter(STARTUP_RETRY_INTERVAL_SECONDS)
            else:
                return

    async def _probe_loop(self) -> None:
        # The start times of the most recent probes, for as long as they keep failing.
        failures: deque[float] = deque(maxlen=FAILURE_THRESHOLD)
        while True:
            started = time.monotonic()
            try:
                await self._check_replication()
                await self._check_sessions()
                await self._check_schema()
            except errors.MetastoreError as error:
                failures.append(started)
                # If requests still get responses, only the probe is failing.
                is_responding = self._database.pool.last_response_at >= failures[0]
                is_down = len(failures) == FAILURE_THRESHOLD and not is_responding
                if is_down or self._problem is not None:
                    self._problem = _connection_problem(error)
                # The database may come back empty.
                self._schema.invalidate()
            else:
                failures.clear()
                self._problem = self._schema.problem
            self._publish()
            await _sleep_with_jitter(self._config.proxy.probe_interval)

    async def _check_replication(self) -> None:
        sample = await self._probe.run()
        if sample.heartbeat is not None:
            age = sample.position.clock - sample.heartbeat.at
            self._heartbeat_at = sample.requested_at - age
            self._on_heartbeat(sample.heartbeat, age)

    async def _check_sessions(self) -> None:
        sessions = await check_slow_sessions(self._database, self._connection)
        lacks_standby = any(session.waits_for_standby for session in sessions)
        if self._database.needs_primary and self.position is not None:
            lacks_standby = lacks_standby or self.position.lacks_synchronous_standby
        self._set_warning(
            ProblemCode.SYNCHRONOUS_STANDBY_MISSING, _STANDBY_MISSING if lacks_standby else None
        )
        blockers = [session.blocked_by for session in sessions if session.blocked_by is not None]
        self._set_warning(
            ProblemCode.LOCK_WAIT,
            f"requests are waiting for a lock held by {min(blockers)}" if blockers else None,
        )

    async def _check_schema(self) -> None:
        previous = self._schema.status
        async with self._connection.acquire() as connection:
            await self._schema.check(connection)
        status = self._schema.status
        if status is not None and status is not previous:
            labels = [_MIGRATION_METRIC_LABELS[migration.state] for migration in status.migrations]
            self._metrics.set_migrations(Counter(labels))

    async def _login_check_loop(self) -> None:
        """Warn about rejected logins before the node loses the connections that it still has."""
        while True:
            await asyncio.sleep(LOGIN_CHECK_INTERVAL_SECONDS)
            detail = None
            try:
                await self._database.connector.check_login()
            except errors.Connection as error:
                if self._problem is None and self._probe.is_reachable:
                    detail = f"the database rejects new connections: {error.message}"
            self._set_warning(ProblemCode.NEW_CONNECTIONS_REJECTED, detail)

    async def _reselect_loop(self) -> None:
        """Follow a promotion, or move a replica node back to a standby."""
        while True:
            await _sleep_with_jitter(RESELECT_INTERVAL_SECONDS)
            if not self.report.is_standby or not self._probe.is_reachable:
                with suppress(errors.Connection):
                    await self._database.connector.check_login(reselect=True)

    async def _heartbeat_loop(self, writer: HeartbeatWriter, interval: float) -> None:
        with closing(HeartbeatPublisher(self._database, writer, interval=interval)) as publisher:
            while True:
                try:
                    peer_heartbeat = await publisher.beat()
                except errors.MetastoreError as error:
                    detail = f"heartbeat write failed: {error}"
                    self._set_warning(ProblemCode.HEARTBEAT_FAILED, detail)
                else:
                    self._set_warning(ProblemCode.HEARTBEAT_FAILED, None)
                    if peer_heartbeat is None:
                        self._heartbeat_at = time.monotonic()
                    else:
                        self._heartbeat_at = None
                        self._on_heartbeat(peer_heartbeat, 0.0)
                await asyncio.sleep(interval)

    def _set_warning(self, code: ProblemCode, detail: str | None) -> None:
        """Include a warning in the next report, or clear it if `detail` is None."""
        if detail is None:
            self._warnings.pop(code, None)
        else:
            self._warnings[code] = Problem(code, detail)

    def _publish(self) -> None:
        previous = self.report
        position = self._probe.position
        self.report = DatabaseReport(
            problem=self._problem,
            warnings=(*self._probe.warnings, *self._schema.warnings, *self._warnings.values()),
            freshness=self._probe.freshness,
            is_schema_ready=self._schema.is_ready,
            is_standby=None if position is None else position.in_recovery,
            is_promoted=self._probe.is_promoted,
            lsn=position.lsn if position and self._probe.is_reachable else None,
            heartbeat_at=self._heartbeat_at,
        )
        _log_new_problems(previous, self.report)
        self._on_change()


def _log_new_problems(previous: DatabaseReport, report: DatabaseReport) -> None:
    problem = report.problem
    if problem and problem != previous.problem and problem.code is not ProblemCode.STARTING:
        log.warning("cannot serve from the database", extra={"reason": problem.detail})
    for warning in report.warnings:
        if warning not in previous.warnings:
            log.warning(warning.detail, extra={"problem": warning.code.value})


def _connection_problem(error: errors.MetastoreError) -> Problem:
    if isinstance(error.__cause__, LOGIN_REJECTED):
        return Problem(ProblemCode.LOGIN_REJECTED, str(error))
    return Problem(ProblemCode.DATABASE_UNREACHABLE, str(error))


async def _sleep_with_jitter(seconds: float) -> None:
    await asyncio.sleep(seconds * random.uniform(0.9, 1.1))
