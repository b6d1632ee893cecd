"""Connects a node's database, completes or checks its schema, then watches it.

A node whose database comes up late becomes ready by itself. So does one whose database went away,
was made anew without a schema, or refused the node for a while.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from time import monotonic
from typing import Any, Final

import asyncpg

from proxy import errors
from proxy.config import NodeConfig
from proxy.postgres import migrations
from proxy.postgres.errors import READ_ONLY_MESSAGE
from proxy.postgres.migrations import DeferredOutcome, State
from proxy.postgres.pool import APPLICATION_NAME, Database
from proxy.postgres.position import Position
from proxy.postgres.queries import read_query
from proxy.replication.heartbeat import Heartbeat, HeartbeatStamper, HeartbeatWriter
from proxy.replication.lag import FreshnessEstimator, PositionReader, Wait, is_written
from proxy.roles import Role
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.readiness import DatabaseReport
from proxy.routing.replication import ReplicationReport
from proxy.telemetry.metrics import Metrics

# How many probes in a row fail before the database counts as away.
DAMPING: Final = 3
RETRY_PAUSE: Final = 1.0
SCHEMA_INTERVAL: Final = 15.0
# How often it is tried whether the server takes new connections.
ACCESS_INTERVAL: Final = 30.0
# A call that has a connection for longer has to say what it waits for.
SLOW: Final = 4.0
# How often the other servers of a URI are asked whether one of them is the primary now.
FOLLOW_INTERVAL: Final = 2.0

# What is lost although the node serves, and what helps.
_NO_POSITION: Final = (
    "reads that must see a write, or have a bound on their age, go to the primary, as the database "
    "does not tell its position in the WAL: "
)
_NO_IDENTITY: Final = (
    "routers do not know the age of this node's data, as the database does not tell whose copy it "
    "is: grant EXECUTE on the functions pg_control_system, pg_control_checkpoint and "
    "pg_control_recovery"
)
_UNVERIFIED: Final = (
    "the certificate of the database is not verified: set `sslmode=verify-full` and `sslrootcert` "
    "in the URI"
)
_NO_STANDBY: Final = (
    "writes wait for a synchronous standby: start it, or take it out of "
    "`synchronous_standby_names` on the primary"
)
_NO_ACCESS: Final = "the database refuses new connections, and calls go on by those that are open: "
_PROMOTED: Final = "reads of this replica load a primary, as its database was promoted"
_NO_HEARTBEAT: Final = "replicas do not know the age of their data, for want of a heartbeat: "

_METRIC_STATES: Final = {
    State.APPLIED: "applied",
    State.MISSING: "pending",
    State.DIRTY: "failed",
    State.MISMATCH: "failed",
    State.UNKNOWN: "unknown",
}

_log = logging.getLogger(__name__)


class DatabaseMonitor:
    """Brings a node's database up and watches it, while `run` runs.

    `report` is replaced whole. `on_change` is called after each probe and each change of it,
    `on_heartbeat` with each stamp of another node, and its age in seconds. `judge` says how fresh
    the data is, where others know more of the primary.
    """

    def __init__(
        self,
        database: Database,
        config: NodeConfig,
        metrics: Metrics,
        *,
        on_change: Callable[[], None],
        on_heartbeat: Callable[[Heartbeat, float], None],
        judge: Callable[[ReplicationReport], Freshness | None] = attrgetter("freshness"),
    ) -> None:
        self.report = DatabaseReport(
            problem="waiting for the database",
            schema_problem="the schema has not been checked yet",
            warnings={} if database.uri.is_verified else {"certificate": _UNVERIFIED},
        )
        self._on_change = on_change
        self._on_heartbeat = on_heartbeat
        self._judge = judge
        self._database = database
        self._config = config
        self._metrics = metrics
        self._is_replica = config.role is not Role.METASTORE
        self._reader = PositionReader(database)
        self._estimator = FreshnessEstimator()
        self._was_standby = False
        # The time of the last stamp on this process's clock.
        self._heartbeat_at: float | None = None

    # What the node tells of its database

    @property
    def position(self) -> Position | None:
        """The last position that was read."""
        return self._reader.last

    @property
    def lsn(self) -> int | None:
        """The last position in the WAL, in bytes; None is unknown."""
        return None if self.position is None else self.position.lsn

    @property
    def freshness(self) -> Freshness | None:
        """As of when the data is fresh; None is unknown."""
        if self._database.needs_primary and self.report.freshness is not None:
            # What a primary shows is the newest there is.
            return Freshness(monotonic(), LagSource.WAL)
        return self.report.freshness

    @property
    def lag(self) -> float | None:
        """How old the data may be now, in seconds; None is unknown."""
        freshness = self.freshness
        return None if freshness is None else freshness.lag(monotonic())

    @property
    def heartbeat_age(self) -> float | None:
        """Seconds since the last stamp that a replica shows, or that this node made."""
        return None if self._heartbeat_at is None else max(0.0, monotonic() - self._heartbeat_at)

    @property
    def is_promoted(self) -> bool:
        """Whether the database was a standby when this node began, and is none now."""
        return self._was_standby and self.position is not None and not self.position.in_recovery

    async def read_position(self) -> Position:
        """Return a position that was asked for after this call. `MetastoreError` without an answer.

        Concurrent callers share a question.
        """
        return await self._reader.read()

    async def wait_for_position(self, lsn: int, timeout: float) -> bool:
        """Wait until the database has everything up to `lsn`; return False after `timeout` seconds.

        `MetastoreError` when the database does not answer, or does not tell its position.
        """
        return await self._reader.wait_for(lsn, timeout)

    # Tasks

    async def run(self, writer: HeartbeatWriter) -> None:
        """Work until cancelled. Raises the `MetastoreError` of a migration that failed.

        `writer` is who stamps the heartbeat, where this node does.
        """
        flags, interval = self._config.postgres, self._config.proxy.heartbeat_interval
        migrates = not self._is_replica and not flags.skip_migrations
        skips_deferred = flags.skip_migration_locking or flags.skip_deferred_migrations
        try:
            await self._repeat("problem", self._database.open)
            if migrates:
                self.report = replace(self.report, schema_problem="migrations are running")
                await self._repeat("schema_problem", self._migrate)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._watch())
                tasks.create_task(self._check_access())
                if len(self._database.uri.hosts) > 1:
                    tasks.create_task(self._follow())
                if interval is not None and self._database.needs_primary:
                    tasks.create_task(self._beat(writer, interval))
                if migrates and not skips_deferred:
                    tasks.create_task(self._apply_deferred())
        finally:
            self._reader.connection.close()

    async def _repeat(self, problem: str, attempt: Callable[[], Awaitable[None]]) -> None:
        """Repeat an attempt until it succeeds, and report why it does not as `problem`.

        `Internal` errors pass: waiting does not help.
        """
        while True:
            try:
                await attempt()
            except errors.Internal:
                raise
            except errors.MetastoreError as error:
                self._update(**{problem: str(error)})
                await asyncio.sleep(RETRY_PAUSE * random.uniform(0.5, 1.0))  # noqa: S311 - jitter
            else:
                self._update(**{problem: ""})
                return

    async def _migrate(self) -> None:
        applied = await migrations.apply(
            self._database, lock=not self._config.postgres.skip_migration_locking
        )
        _log.info("migrations complete", extra={"applied": len(applied)})

    async def _apply_deferred(self) -> None:
        outcome = await migrations.apply_deferred(self._database)
        if outcome in (DeferredOutcome.APPLIED, DeferredOutcome.FAILED):
            self._metrics.deferred_migrations(succeeded=outcome is DeferredOutcome.APPLIED)

    async def _watch(self) -> None:
        next_check, misses, failing_since = 0.0, 0, 0.0
        while True:
            now = monotonic()
            try:
                await self._probe()
                await self._look_at_waits()
                if now >= next_check:
                    next_check = now + SCHEMA_INTERVAL if await self._check_schema() else 0.0
            except errors.MetastoreError as error:
                misses += 1
                failing_since = failing_since or now
                # While calls are answered it is the probe that fails.
                is_away = misses >= DAMPING and self._database.answered_at < failing_since
                if is_away or self.report.problem:
                    self._update(problem=str(error))
            else:
                misses, failing_since = 0, 0.0
                self._update(problem="")
            self._on_change()
            interval = self._config.proxy.probe_interval
            await asyncio.sleep(interval * random.uniform(0.9, 1.1))  # noqa: S311 - jitter

    async def _probe(self) -> None:
        now = monotonic()
        try:
            heartbeat = None
            if not self._database.needs_primary:
                heartbeat = await self._reader.read_heartbeat()
            position = await self._reader.read()
            needs_view = position.in_recovery and not is_written(heartbeat, position)
            view = await self._reader.read_standby_view() if needs_view else None
        except errors.MetastoreError:
            # After an outage another server may be there, with older data.
            self.report = replace(self.report, freshness=None)
            raise
        freshness = self._judge(
            ReplicationReport(
                requested_at=now,
                received_at=monotonic(),
                in_recovery=position.in_recovery,
                lsn=position.lsn,
                timeline=position.timeline,
                identity=position.identity,
                freshness=self._estimator.observe(position, heartbeat, view, now),
            )
        )
        if not self._database.is_connected_only_to(position.incarnation):
            freshness = None
            if self._database.stats().idle:
                # They may be dead, of a host that was lost. The pool tests what it lends.
                with suppress(errors.MetastoreError):
                    async with self._database.acquire():
                        pass
        self.report = replace(self.report, freshness=freshness)
        self._was_standby |= position.in_recovery
        if heartbeat is not None:
            age = position.clock - heartbeat.at
            self._heartbeat_at = now - age
            self._on_heartbeat(heartbeat, age)
        is_read_only = position.is_read_only and not self._database.read_only
        self._set_warning("read_only", f"writes fail: {READ_ONLY_MESSAGE}" if is_read_only else "")
        self._set_warning("position", position.refusal and _NO_POSITION + position.refusal)
        self._set_warning("identity", "" if position.identity else _NO_IDENTITY)
        self._set_warning("promoted", _PROMOTED if self.is_promoted else "")

    async def _look_at_waits(self) -> None:
        """Find out what slow calls wait for, and end connections that the server has forgotten."""
        found: dict[int, Wait] = {}
        if lent := self._database.lent_for(SLOW):
            found = await self._reader.read_waits(APPLICATION_NAME)
            for process, connection in lent.items():
                is_lost = process not in found or found[process].is_idle
                if is_lost and not self._database.uri.is_pooled:
                    _log.warning("ending a connection that the server does not serve any more")
                    connection.terminate()
        needs_standby = any(wait.needs_standby for wait in found.values())
        if self._database.needs_primary and self.position is not None:
            needs_standby |= self.position.lacks_standby
        self._set_warning("synchronous_standby", _NO_STANDBY if needs_standby else "")
        holders = sorted({wait.lock_holder for wait in found.values() if wait.lock_holder})
        self._set_warning("locks", f"calls wait for a lock of {holders[0]}" if holders else "")

    async def _check_schema(self) -> bool:
        """Check the schema, and return whether it is complete.

        What calls succeed with is not taken out of service, unless all of it is gone.
        """
        try:
            async with self._reader.connection.use() as connection:
                found = await migrations.status(connection, self._database)
                denied = await connection.fetchval(
                    read_query("proxy.postgres", "schema/denied_table")
                )
            error = asyncpg.InsufficientPrivilegeError(f"permission denied for table {denied}")
            self._set_warning("grants", self._database.explain(error) if denied else "")
            problem = migrations.find_problem(found)
            self._metrics.set_migrations(Counter(_METRIC_STATES[each.state] for each in found))
            is_gone = all(each.state is State.MISSING for each in found)
        except errors.Internal as error:
            problem, is_gone = str(error), False
        if self.report.schema_problem or is_gone:
            self._update(schema_problem=problem)
        self._set_warning("schema", "" if self.report.schema_problem else problem)
        return not problem

    async def _check_access(self) -> None:
        """Warn while the server refuses new connections: open ones do not last for ever."""
        while True:
            await asyncio.sleep(ACCESS_INTERVAL)
            try:
                await self._database.check_access()
            except errors.Connection as error:
                self._set_warning("access", "" if self.report.problem else f"{_NO_ACCESS}{error}")
            else:
                self._set_warning("access", "")

    async def _follow(self) -> None:
        while True:
            await asyncio.sleep(FOLLOW_INTERVAL * random.uniform(0.9, 1.0))  # noqa: S311 - jitter
            if self._database.needs_primary or not (self.position and self.position.in_recovery):
                with suppress(errors.MetastoreError):
                    await self._database.check_access(ask_all=True)

    async def _beat(self, writer: HeartbeatWriter, interval: float) -> None:
        stamper = HeartbeatStamper(self._database, writer, interval=interval)
        try:
            while True:
                try:
                    other = await stamper.beat()
                    self._heartbeat_at = None if other else monotonic()
                    self._set_warning("heartbeat", "")
                    if other is not None:
                        self._on_heartbeat(other, 0.0)
                except errors.MetastoreError as error:
                    self._set_warning("heartbeat", f"{_NO_HEARTBEAT}{error}")
                await asyncio.sleep(interval)
        finally:
            stamper.connection.close()

    # The report

    def _update(self, **problems: Any) -> None:
        """Change problems of the report, log those that are new, and tell the node."""
        new = [reason for name, reason in problems.items() if reason != getattr(self.report, name)]
        if new:
            self.report = replace(self.report, **problems)
            for reason in filter(None, new):
                _log.warning("cannot serve from the database", extra={"reason": reason})
            self._on_change()

    def _set_warning(self, name: str, text: str) -> None:
        if text == self.report.warnings.get(name, ""):
            return
        if text:
            _log.warning(text)
        others = {one: its for one, its in self.report.warnings.items() if one != name}
        self.report = replace(self.report, warnings=others | ({name: text} if text else {}))
