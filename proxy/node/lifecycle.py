"""A node: creates the parts that its role needs, connects them, and shuts them down in order."""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from typing import Any, Final

from proxy import errors
from proxy.cache import Cache, CacheOptions
from proxy.client import ClientOptions, MetastoreClient
from proxy.config import NodeConfig, TlsSettings
from proxy.gossip import Membership
from proxy.gossip.discovery import MembershipDiscovery
from proxy.metastore import Metastore
from proxy.postgres import Database
from proxy.replication.monitor import DatabaseMonitor
from proxy.roles import Role
from proxy.routing import node_state, readiness
from proxy.routing.freshness import Freshness
from proxy.routing.readiness import NodeReport, Readiness, judge
from proxy.rpcs import SERVICE
from proxy.server import health
from proxy.server.cache_handler import CacheHandler
from proxy.server.call import CallHandler
from proxy.server.cluster_info import ClusterInfo
from proxy.server.cluster_service import CLUSTER_SERVICE, ClusterService
from proxy.server.database_handler import DatabaseHandler
from proxy.server.forwarding_handler import ForwardingHandler
from proxy.server.grpc_server import GrpcServer
from proxy.server.handler_chain import HandlerChain
from proxy.server.metastore_service import MetastoreService
from proxy.server.proxy_service import PROXY_SERVICE, ProxyService
from proxy.status.gauges import NodeGauges
from proxy.status.http import HttpServer
from proxy.status.page import StatusPage
from proxy.telemetry.metrics import Metrics
from proxy.tls import TlsFiles

log = logging.getLogger(__name__)

# A caller that still sends calls to a draining node sends the next one within this time; seconds.
QUIET: Final = 0.3
# The library ends connections up to a tenth later than `grpc.max_connection_age`.
_AGE_JITTER: Final = 1.1
# How long a node that starts looks for a primary before it serves without one; seconds.
SEARCH: Final = 5.0


async def run_node(config: NodeConfig) -> int:
    """Run a node until SIGTERM or SIGINT; return the exit status of the process.

    The node then drains; a second signal ends it at once. SIGHUP has the TLS files read again.
    """
    node = Node(config)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, node.stop)
    loop.add_signal_handler(signal.SIGHUP, node.reload_tls)
    try:
        await node.run()
    except errors.MetastoreError as error:
        log.error("the node cannot run", extra={"reason": str(error)})
        return 1
    finally:
        await node.close()
    return 0


class Node:
    """One running node.

    `open` binds the ports and returns at once. The node becomes ready when its database is, or for
    a router when a backend serves; until then calls are answered `Unavailable` with the reason.
    """

    def __init__(self, config: NodeConfig) -> None:
        self.config = config
        self.started = time.time()
        self._search_ends = time.monotonic() + SEARCH
        self.metrics = Metrics(config.role, config.metrics_labels)
        self.membership = Membership(config)
        self.grpc_tls = _tls_files(config.grpc.tls, "grpc.tls")
        self.rest_tls = _tls_files(config.rest_tls, "rest.tls")
        self.client = self._create_client() if config.routes else None
        self.database = self._create_database() if config.role.has_database else None
        self.monitor = None if self.database is None else self._create_monitor(self.database)
        self.cache = self._create_copy()
        self._is_draining = self._was_ready = self._is_old = self._is_open = False
        self._changed = asyncio.Event()
        self.refresh()
        self._cluster_info = ClusterInfo(config, self.membership, self.client)
        self.service = MetastoreService(
            config,
            self._create_handler(),
            self.metrics,
            self._cluster_info,
        )
        self.grpc = self._create_grpc_server()
        self.metrics.register(NodeGauges(self))
        self.status = StatusPage(self)
        self.http = HttpServer(
            config, self._get_readiness, self.metrics, self.status, self.rest_tls
        )
        self._tasks: list[asyncio.Task[object]] = []
        self._stopping = asyncio.Event()
        self._hurrying = asyncio.Event()

    def _create_client(self) -> MetastoreClient:
        config = self.config
        return MetastoreClient(
            primaries=config.proxy.primary,
            replicas=config.proxy.replicas,
            allow_writes=True,
            options=ClientOptions.from_config(config),
            observer=self.metrics.routing,
            backend_source=MembershipDiscovery(self.membership) if config.finds_backends else None,
            tls=self.grpc_tls,
            on_change=self.refresh,
        )

    def _create_database(self) -> Database:
        config = self.config
        return Database(
            config.database_uri,
            config.pool,
            read_only=config.is_database_read_only,
            needs_primary=config.role is Role.METASTORE and not config.is_database_read_only,
        )

    def _create_monitor(self, database: Database) -> DatabaseMonitor:
        return DatabaseMonitor(
            database,
            self.config,
            self.metrics,
            on_change=self.refresh,
            on_heartbeat=self.membership.note_heartbeat,
            primary_history=lambda: self.client.primary_history if self.client else None,
        )

    def _create_copy(self) -> Cache | None:
        config, monitor = self.config, self.monitor
        if not (config.role is Role.READ_REPLICA and config.proxy.cache.enabled):
            return None
        if self.database is None or monitor is None:
            return None
        return Cache(self.database, monitor, CacheOptions.from_config(config))

    def _create_handler(self) -> CallHandler:
        forwarding = None if self.client is None else ForwardingHandler(self.config, self.client)
        if self.database is None or self.monitor is None:
            if forwarding is None:
                raise ValueError(f"a `{self.config.role.value}` node needs backends")
            return forwarding
        metastore = Metastore(
            self.database,
            max_message_size=self.config.grpc.max_message_size,
            redact_secrets=self.config.proxy.search_only,
        )
        database = DatabaseHandler(
            self.config, metastore, self.monitor, self.metrics, lambda: self.state
        )
        if forwarding is None and self.cache is None:
            return database
        cache = None if self.cache is None else CacheHandler(self.config, self.cache, self.metrics)
        return HandlerChain(
            self.config,
            self.monitor,
            self.metrics,
            lambda: self.state,
            cache=cache,
            database=database,
            forwarding=forwarding,
        )

    def _get_readiness(self) -> Readiness:
        return self.readiness

    def _create_grpc_server(self) -> GrpcServer:
        config = self.config
        own = ProxyService(
            config, self.monitor, self._cluster_info, self._get_freshness, self.cache
        )
        services = {
            SERVICE: self.service.generic_handler(),
            PROXY_SERVICE: own.generic_handler(),
        }
        if config.proxy.gossip:
            cluster = ClusterService(config, self.membership)
            services[CLUSTER_SERVICE] = cluster.generic_handler()
        return GrpcServer(config, services, self.grpc_tls)

    # Life cycle

    async def open(self) -> None:
        """Bind the ports and start all tasks. Idempotent.

        `Io` when a port cannot be bound or no address can be advertised; `TlsError` for bad files.
        """
        if self._is_open:
            return
        self._is_open = True
        for warning in self.config.warnings:
            log.warning(warning)
        for tls in (self.grpc_tls, self.rest_tls):
            if tls is not None:
                tls.load()
                self._start(tls.watch())
        await self.http.open()
        await self.grpc.open()
        await self.membership.open(grpc_port=self.grpc.port, rest_port=self.http.port)
        if self.client is not None:
            await self.client.open()
        if self.monitor is not None:
            self._start(self.monitor.run(self.membership.writer))
        if self.cache is not None:
            self._start(self.cache.run())
        self._start(self._publish())
        self._start(self.metrics.watch_event_loop())
        self._start(self.status.run())
        self._start(self._end_search())
        log.info(
            "node is listening",
            extra={
                "role": self.config.role.value,
                "node_id": self.config.node_id,
                "grpc_port": self.grpc.port,
                "rest_port": self.http.port,
            },
        )
        self.refresh()

    async def _end_search(self) -> None:
        """Judge the readiness without a primary, though nothing else may change by then."""
        await asyncio.sleep(self._search_ends - time.monotonic())
        self.refresh()

    def _start(self, work: Coroutine[Any, Any, object]) -> None:
        self._tasks.append(asyncio.create_task(work))

    async def run(self) -> None:
        """Open the node, and return when `stop` is called, also before it is open."""
        opening = asyncio.create_task(self.open(), name="opening")
        self._tasks.append(opening)
        try:
            await self.wait_stopped()
        finally:
            # A name server may be silent.
            opening.cancel()
            await asyncio.wait({opening})

    async def wait_stopped(self) -> None:
        """Wait until `stop` is called. Raises the error of a task that ends the node."""
        stopping = asyncio.create_task(self._stopping.wait(), name="stopping")
        try:
            while not stopping.done():
                done, _ = await asyncio.wait(
                    {stopping, *self._tasks}, return_when=asyncio.FIRST_COMPLETED
                )
                for task in done - {stopping}:
                    task.result()
                    # Files that were read again, for instance.
                    self._tasks.remove(task)
        finally:
            stopping.cancel()

    def stop(self) -> None:
        """Have the node drain and end. The second call ends the drain."""
        if self._stopping.is_set():
            self._hurrying.set()
        self._stopping.set()

    def reload_tls(self) -> None:
        """Have the TLS files read again now, and not only at the next interval."""
        for tls in (self.grpc_tls, self.rest_tls):
            if tls is not None:
                self._start(tls.reload())

    async def close(self) -> None:
        """Drain, then close everything. Idempotent.

        The node is not ready for anybody who asks, goes on serving until its callers have turned
        away, and gives the calls in flight the rest of `proxy.drain_timeout`.
        """
        if not self._is_open:
            return
        self._is_open = False
        started = time.monotonic()
        deadline = started + self.config.proxy.drain_timeout
        log.info("draining", extra={"in_flight": self.service.in_flight})
        self._is_draining = True
        self.refresh()
        async with AsyncExitStack() as closing:
            # In the reverse order: gossip says until the very end that the node is not ready.
            closing.push_async_callback(self.membership.close)
            closing.push_async_callback(self.http.close)
            if self.database is not None:
                closing.push_async_callback(self.database.close)
            if self.client is not None:
                closing.push_async_callback(self.client.close, 0.0)
            closing.push_async_callback(self._end_tasks)
            if self._was_ready:
                await self._wait_for_callers_to_leave(deadline)
            await self.grpc.close(max(0.0, deadline - time.monotonic()), self._hurrying)
        log.info("node is closed", extra={"seconds": round(time.monotonic() - started, 3)})

    async def _wait_for_callers_to_leave(self, deadline: float) -> None:
        """Serve on until others know that the node drains, and no call has begun for a while.

        A caller that asks nobody keeps its connection until that reaches its maximal age: without
        one it is not waited for. (The server would fail calls that arrive while it stops.)
        """
        proxy, age = self.config.proxy, self.config.grpc.max_connection_age
        spreading = min(self.membership.spreading_time, proxy.drain_timeout / 2)
        if not await self._hurried(max(proxy.shutdown_delay, spreading)):
            patience = 1.0 if age is None else age * _AGE_JITTER + QUIET
            deadline = min(deadline, time.monotonic() + patience)
            begun = -1
            while begun != self.service.calls_started and time.monotonic() < deadline:
                begun = self.service.calls_started
                if await self._hurried(QUIET):
                    return

    async def _hurried(self, seconds: float) -> bool:
        """Wait; return early, and True, when the node is told to end at once."""
        try:
            await asyncio.wait_for(self._hurrying.wait(), seconds)
        except TimeoutError:
            return False
        return True

    async def _end_tasks(self) -> None:
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # Readiness

    def refresh(self) -> None:
        """Judge anew whether the node is ready, and have it published."""
        now, client, proxy = time.monotonic(), self.client, self.config.proxy
        copy, typed = self.cache, None if self.monitor is None else self.monitor.report
        database = None
        if typed is not None:
            database = readiness.DatabaseReport(
                problem=typed.problem.detail if typed.problem else "",
                freshness=typed.freshness,
                warnings={warning.code: warning.detail for warning in typed.warnings},
            )
        is_replica = self.config.role is Role.READ_REPLICA
        report = NodeReport(
            database=database,
            local_copy=None if copy is None else copy.status.freshness,
            has_copy=copy is not None and copy.status.is_available,
            backends=None if client is None else client.backends(),
            is_searching=not (self._was_ready or proxy.search_only or now >= self._search_ends),
            is_draining=self._is_draining,
            max_lag=proxy.max_lag if is_replica else None,
            serve_stale=proxy.serve_stale,
        )
        self.readiness = judge(report, now)
        self.state = node_state.evaluate(
            node_state.NodeReport(
                database=typed,
                cache=None if copy is None else copy.status,
                backends=report.backends,
                is_discovering=report.is_searching,
                is_draining=report.is_draining,
                max_lag=report.max_lag,
                serve_stale=report.serve_stale,
            ),
            now,
        )
        if is_replica:
            self._log_age()
        self._changed.set()

    def _get_freshness(self) -> Freshness | None:
        """Return how fresh the data is that searches get: the copy's, or else the database's."""
        database = None if self.monitor is None else self.monitor.freshness
        copy, bound = self.cache, self.config.proxy.max_lag or math.inf
        if copy is None or copy.status.freshness is None:
            return database
        is_first = copy.status.is_in_sync and copy.status.freshness.lag(time.monotonic()) <= bound
        if database is None or (is_first and copy.status.freshness.as_of < database.as_of):
            return copy.status.freshness
        return database

    @property
    def lag(self) -> float | None:
        """How old the data that searches get may be now, in seconds; None is unknown."""
        freshness = self._get_freshness()
        return None if freshness is None else freshness.lag(time.monotonic())

    def _log_age(self) -> None:
        """Log when the data of a replica becomes old, and when it is no longer."""
        lag = None if self.monitor is None else self.monitor.lag
        is_old = lag is not None and lag > (self.config.proxy.max_lag or math.inf)
        if lag is None or is_old is self._is_old:
            return
        self._is_old = is_old
        if is_old:
            log.warning("data of the replica is old", extra={"lag_seconds": round(lag, 1)})
        else:
            log.info("data of the replica is fresh again", extra={"lag_seconds": round(lag, 1)})

    def _services(self) -> dict[str, bool]:
        """Return what the gRPC health service says of each of its service names."""
        ready, own = self.readiness.is_ready, self.readiness.serves_itself
        if self.client is not None and self.database is None:
            has_primary = ready and self.readiness.has_primary
            stale, fresh, write = ready, has_primary, has_primary
        else:
            stale = own or self.readiness.serves_copy
            fresh = stale and not self.readiness.why_stale and self.lag is not None
            write = own and not self.config.role.is_read_only
        return {
            "": ready,
            SERVICE: ready,
            health.READ_STALE: stale,
            health.READ_FRESH: fresh,
            health.WRITE: write,
        }

    async def _publish(self) -> None:
        """Publish each change of the readiness: health, gossip, and one line in the log."""
        published: bool | None = None
        while True:
            self._changed.clear()
            ready = self.readiness.is_ready
            await self.grpc.health.publish(self._services())
            self.membership.publish(ready, self.lag)
            if ready is not published and (ready or published is not None):
                reason = "; ".join(self.readiness.problems.values())
                if ready:
                    log.info("node is ready")
                elif self.readiness.is_draining:
                    log.info("node is not ready", extra={"reason": reason})
                else:
                    log.warning("node is not ready", extra={"reason": reason})
            published, self._was_ready = ready, self._was_ready or ready
            await self._changed.wait()


def _tls_files(settings: TlsSettings | None, section: str) -> TlsFiles | None:
    return None if settings is None else TlsFiles(settings, section)
