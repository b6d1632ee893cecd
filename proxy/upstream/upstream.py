"""Everything that a node keeps for one metastore database."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TypeVar

from google.protobuf.message import Message

from proxy.cache import Cache, CacheOptions
from proxy.client.client_call import GetRivals
from proxy.config import DatabaseSettings, NodeConfig
from proxy.metastore import Metastore
from proxy.metastore.index_reads import IndexBatch, IndexOperation
from proxy.postgres import Database
from proxy.postgres.heartbeat import Heartbeat, HeartbeatWriter
from proxy.postgres.lag import LagMeter
from proxy.replication.monitor import DatabaseMonitor
from proxy.roles import Role
from proxy.routing.consistency import Consistency
from proxy.routing.freshness import lag_seconds
from proxy.routing.primary_database import PrimaryDatabase
from proxy.routing.ranking import Candidate, CandidateKind
from proxy.routing.requirements import Requirements
from proxy.server.server_call import Origin, ResponseMessages, ServerCall
from proxy.state.upstream_state import UpstreamReport
from proxy.telemetry.logs import current_database
from proxy.telemetry.metrics import Metrics
from proxy.upstream.cache_handler import CacheHandler, CacheRead
from proxy.upstream.database_handler import DatabaseHandler, DatabaseQuery
from proxy.upstream.read import UpstreamRead, select_local

T = TypeVar("T")


class Upstream:
    """One metastore database with its pool, monitor, cache and handlers.

    Attributes:
        name: Its key in `proxy.databases`, or empty on a node without that setting.
        admits: Returns whether an index ID is visible according to its `indexes` list.
        database: The connections. They are read-only on a replica node.
        monitor: Probes the database and, on a primary node, migrates it and writes the heartbeat.
        cache: The cache, or None unless this is a replica node with `proxy.cache.enabled`.
    """

    def __init__(
        self,
        config: NodeConfig,
        name: str,
        settings: DatabaseSettings,
        *,
        metrics: Metrics,
        cache_options: CacheOptions,
        on_change: Callable[[], None],
        on_heartbeat: Callable[[Heartbeat, float], None],
        get_primary: Callable[[], PrimaryDatabase],
    ) -> None:
        """Create an upstream. It does not connect until its `background_tasks` run.

        Args:
            name: The name to use in errors, logs, metrics and status.
            settings: The URI and the visible indexes.
            metrics: Receives the request and cache metrics.
            cache_options: Shared by all of the node's caches, so that one size limit covers them.
            on_change: Called after every probe of the database.
            on_heartbeat: Called with each heartbeat that is read, and its age in seconds.
            get_primary: Returns what the cluster's primary nodes report about their database.
        """
        self.name = name
        self.admits = settings.index_filter()
        self._is_only_database = len(config.databases) == 1
        is_replica = config.role is Role.READ_REPLICA
        read_only = config.is_database_read_only
        self.database = Database(
            settings.required_uri,
            config.pool,
            read_only=read_only,
            needs_primary=not read_only,
            meter=LagMeter(config.proxy.max_lag if is_replica else None, get_primary),
        )
        self.monitor = DatabaseMonitor(
            self.database, config, metrics, on_change=on_change, on_heartbeat=on_heartbeat
        )
        self._metastore = Metastore(
            self.database,
            max_message_size=config.grpc.max_message_size,
            redact_secrets=config.proxy.search_only,
        )
        self._database_handler = DatabaseHandler(config, self._metastore, self.monitor, metrics)
        self.cache: Cache | None = None
        self._cache_handler: CacheHandler | None = None
        if is_replica and config.proxy.cache.enabled:
            self.cache = Cache(self.database, cache_options)
            self._cache_handler = CacheHandler(config, self.cache, metrics)

    def background_tasks(self, writer: HeartbeatWriter) -> list[Coroutine[object, object, None]]:
        """Return the coroutines that the node must run, and cancel before calling `close`."""
        tasks = [self._run(partial(self.monitor.run, writer))]
        if self.cache is not None:
            tasks.append(self._run(self.cache.run))
        return tasks

    async def close(self) -> None:
        """Close the pool. Idempotent."""
        await self.database.close()

    def report(self) -> UpstreamReport:
        """Return the current state of the database and the cache, without any I/O."""
        return UpstreamReport(
            self.monitor.report, None if self.cache is None else self.cache.status, self.name
        )

    def handle(self, call: ServerCall) -> ResponseMessages:
        """Serve a call as the primary, without ranking it. A replica node rejects the call."""
        return self._database_handler.handle(call)

    def prepare_read(
        self, call: ServerCall, requirements: Requirements, request: Message | None = None
    ) -> UpstreamRead[bytes]:
        """Return the state of a read of the call's request, or of another one for the same RPC."""
        if request is None:
            request = call.decode_request()
        cache_read = None
        if self._cache_handler is not None and call.method.is_stale_tolerant:
            cache_read = self._cache_handler.prepare(request, requirements)
        query = partial(self._metastore.stream, call.method, request)
        return self._new_read(call, requirements, cache_read, query)

    def prepare_index_read(
        self, call: ServerCall, requirements: Requirements, operation: IndexOperation
    ) -> UpstreamRead[IndexBatch]:
        """Return the state of a read of index metadata, for merging with other databases'."""
        cache_read = None
        if self._cache_handler is not None:
            cache_read = self._cache_handler.prepare_index_read(operation, requirements)
        query = partial(self._metastore.read_indexes, operation)
        return self._new_read(call, requirements, cache_read, query)

    def cached_index_uids(
        self, requirements: Requirements, get_rivals: GetRivals
    ) -> tuple[frozenset[str], Origin] | None:
        """Return the UIDs of all indexes without any I/O, if the ranking selects the cache."""
        if self.cache is None or requirements.consistency is not Consistency.EVENTUAL:
            return None
        if (index_uids := self.cache.index_uids) is None:
            return None
        now = time.monotonic()
        freshness = self.cache.freshness
        lag = lag_seconds(freshness, now)
        is_stale = not requirements.limits.is_fresh(lag)
        if is_stale:
            report = self.monitor.report
            candidates = [
                Candidate(CandidateKind.CACHE, lag),
                Candidate(
                    CandidateKind.DATABASE, lag_seconds(report.freshness, now), report.is_usable
                ),
            ]
            best = select_local(candidates, get_rivals, requirements.limits)
            if best is None or best.kind is not CandidateKind.CACHE:
                return None
        return index_uids, Origin(freshness, is_stale, is_cached=True)

    def _new_read(
        self,
        call: ServerCall,
        requirements: Requirements,
        cache_read: CacheRead[T] | None,
        query: DatabaseQuery[T],
    ) -> UpstreamRead[T]:
        return UpstreamRead(
            call,
            requirements,
            cache=self._cache_handler,
            cache_read=cache_read,
            database=self._database_handler,
            database_query=query,
            allows_last_resort=partial(self._allows_last_resort, call),
        )

    def _allows_last_resort(self, call: ServerCall) -> bool:
        if call.is_forwarded:
            # The node that forwarded the call has other candidates.
            return False
        # A searcher makes only six calls at a time, so waiting for a database that is known to be
        # down would delay searches of the others.
        return self._is_only_database or self.monitor.report.problem is None

    async def _run(self, task: Callable[[], Awaitable[None]]) -> None:
        current_database.set(self.name)
        await task()
