"""Keeps the client's topology up to date."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

from proxy.client.activity import Activity, with_jitter
from proxy.client.channel import BackendChannel
from proxy.client.discovery import Discovery
from proxy.client.options import ClientOptions
from proxy.client.runtime import check_process
from proxy.client.topology import Topology, update_topology
from proxy.client.watcher import POLL_TIMEOUT_SECONDS, BackendWatcher
from proxy.routing.backends import Backend, BackendRole, BackendState, DiscoveredBackend
from proxy.tls import TlsFiles

log = logging.getLogger(__name__)

_CLUSTER_QUERY_INTERVAL_SECONDS: Final = 1.0
_RETRY_INTERVAL_SECONDS: Final = 0.5
_TLS_CHECK_INTERVAL_SECONDS: Final = 1.0
_TLS_CONNECT_TIMEOUT_SECONDS: Final = 5.0

# Receives the previous and the new topology.
TopologyListener: TypeAlias = Callable[[Topology, Topology], None]


class TopologyMonitor:
    """Runs discovery and one watcher per backend, and publishes the resulting topology.

    Attributes:
        topology: The current topology. It is replaced, never modified.
        discovery: Determines which backends to watch.
        activity: Whether the client is in use, which sets the rate of polling and discovery.
    """

    def __init__(self, discovery: Discovery, options: ClientOptions, tls: TlsFiles | None) -> None:
        # A replica node does not discover itself.
        is_replica_node = options.database_set is not None
        self.topology = Topology(
            database_set=options.database_set,
            expects_replicas=discovery.has_replicas or is_replica_node,
        )
        self.discovery = discovery
        self.activity = Activity(may_idle=options.is_application)
        self.is_open = False
        self._options = options
        self._tls = tls
        self._owns_tls = False
        # When DNS and the seeds would next be queried if the client were busy. A response is
        # as old as its request, because a synchronous script may pause between the two.
        self._lookup_due_at = math.inf
        self._query_due_at = math.inf
        self._watchers: dict[str, BackendWatcher] = {}
        self._listeners: list[TopologyListener] = [_log_changes]
        self._event_loop: asyncio.AbstractEventLoop | None = None
        self._updated = asyncio.Event()
        self._loops: list[asyncio.Task[None]] = []
        self._draining: set[asyncio.Task[None]] = set()

    async def open(self) -> None:
        """Start monitoring, and wait up to `settle_timeout` for the first results. Idempotent."""
        check_process()
        if self.is_open:
            return
        self.is_open = True
        self.activity = Activity(may_idle=self._options.is_application)
        if self._event_loop is not asyncio.get_running_loop():
            self._event_loop = asyncio.get_running_loop()
            self._updated = asyncio.Event()
        if self._tls is not None:
            # Files that are already loaded belong to a node, which reloads them itself.
            self._owns_tls = self._owns_tls or self._tls.generation == 0
            if self._owns_tls:
                await asyncio.to_thread(self._tls.load)
                self._start_loop(self._tls.watch)
            self._start_loop(partial(self._rotate_certificates, self._tls))
        await self.discovery.open(self._sync_watchers)
        self._sync_watchers()
        if self.discovery.has_dns_targets:
            self._start_loop(self._resolve_names)
        if self.discovery.has_seeds:
            self._start_loop(self._query_cluster)
        if self._options.is_application:
            self._start_loop(self._replace_silent_connections)
        await self.wait_until(
            lambda: self.discovery.is_complete and not self.topology.is_connecting(),
            self._options.settle_timeout,
        )

    async def close(self, timeout: float) -> None:
        """Stop monitoring, and wait up to `timeout` seconds for channels to drain. Idempotent."""
        self.check_event_loop()
        self.is_open = False
        for task in self._loops:
            task.cancel()
        await asyncio.gather(*self._loops, return_exceptions=True)
        self._loops.clear()
        await self.discovery.close()
        for watcher in self._watchers.values():
            self._drain(watcher, timeout)
        self._watchers.clear()
        self._publish()
        if self._draining:
            await asyncio.wait(self._draining, timeout=timeout)

    def check_event_loop(self) -> None:
        """Raise `RuntimeError` if the monitor is open on another event loop."""
        if self.is_open and self._event_loop is not asyncio.get_running_loop():
            raise RuntimeError(
                "the client is open on another event loop: create one client for each thread "
                "or process, and reuse it through one `asyncio.Runner` rather than `asyncio.run`"
            )

    async def wait_closed(self) -> None:
        """Wait until all channels are closed, including those of previously removed backends."""
        await asyncio.gather(*self._draining)

    def subscribe(self, listener: TopologyListener) -> None:
        """Call `listener` after every update. Listeners run in the order they subscribed."""
        self._listeners.append(listener)

    def channel(self, address: str) -> BackendChannel:
        """Return the channel to a backend in the current topology."""
        return self._watchers[address].channel

    def check_connection(self, address: str) -> None:
        """Mark a backend as down if it is disconnected. A call may notice before the watcher."""
        watcher = self._watchers.get(address)
        if watcher is not None and not watcher.channel.is_connected:
            watcher.mark_down("connection lost")

    async def wait_until(self, condition: Callable[[], bool], timeout: float | None) -> None:
        """Wait until `condition` holds or `timeout` expires, checking after every update."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not condition():
                    await self._updated.wait()

    async def refresh_primaries(self, timeout: float) -> None:
        """After an idle period, wait up to `timeout` seconds to learn which primary is current.

        A write is sent only once, so it must not go to a node that has frozen in the meantime. A
        node whose database has been superseded would also accept it, and would report no lag.
        """
        now = time.monotonic()

        def is_current() -> bool:
            if now > min(self._lookup_due_at, self._query_due_at) + POLL_TIMEOUT_SECONDS:
                return False
            choices = [
                watcher
                for watcher in self._watchers.values()
                if watcher.backend.role is not BackendRole.REPLICA
            ]
            return len(choices) < 2 or not any(watcher.is_outdated(now) for watcher in choices)

        await self.wait_until(is_current, min(timeout, 2 * POLL_TIMEOUT_SECONDS))

    async def wait_for_update(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the next update."""
        current = self.topology
        await self.wait_until(lambda: self.topology is not current, timeout)

    def _publish(self) -> None:
        previous = self.topology
        backends = [watcher.backend for watcher in self._watchers.values()]
        self.topology = update_topology(previous, backends)
        # Wake up the current waiters only.
        self._updated.set()
        self._updated.clear()
        for listener in self._listeners:
            try:
                listener(previous, self.topology)
            except Exception:
                log.exception("a callback for backend changes failed")

    # Watchers

    def _sync_watchers(self) -> None:
        """Start watching new backends, and drain those that were removed or redefined."""
        if not self.is_open:
            return
        discovered = self.discovery.backends(self._watchers.values())
        for address, watcher in list(self._watchers.items()):
            old = watcher.discovered
            new = discovered.get(address)
            if not new or new.role is not old.role or new.authority not in (None, old.authority):
                del self._watchers[address]
                self._drain(watcher, self._options.drain_timeout)
        for address, backend in discovered.items():
            if address not in self._watchers:
                self._watchers[address] = self._start_watcher(address, backend)
        self._publish()

    def _start_watcher(self, address: str, discovered: DiscoveredBackend) -> BackendWatcher:
        return BackendWatcher(
            address,
            discovered,
            BackendChannel(address, discovered.authority, self._options, self._tls),
            options=self._options,
            activity=self.activity,
            on_update=self._publish,
            wait_for_primaries=self._wait_for_primaries,
        )

    def _is_connecting(self, role: BackendRole | None = None) -> bool:
        """Like `Topology.is_connecting`, but include the backends that DNS has yet to name."""
        return self.discovery.is_resolving(role) or self.topology.is_connecting(role)

    async def _wait_for_primaries(self) -> None:
        """Wait until a primary has identified its database, or no other is left to do so."""

        def is_decided() -> bool:
            is_identified = bool(self.topology.primary_database.identity)
            return is_identified or not self._is_connecting(BackendRole.PRIMARY)

        await self.wait_until(is_decided, self._options.settle_timeout)

    def _drain(self, watcher: BackendWatcher, timeout: float) -> None:
        """Close a watcher in the background, once the calls on its channel have finished."""
        task = asyncio.create_task(watcher.close(timeout), name="metastore-client drain")
        self._draining.add(task)
        task.add_done_callback(self._draining.discard)

    # Background loops

    def _start_loop(self, iteration: Callable[[], Awaitable[None]]) -> None:
        """Run `iteration`, which must pace itself, repeatedly until the monitor is closed."""

        async def run() -> None:
            while True:
                try:
                    await iteration()
                except Exception:
                    log.exception("client background task failed; retrying")
                    await asyncio.sleep(_RETRY_INTERVAL_SECONDS)

        self._loops.append(asyncio.create_task(run(), name="metastore-client monitor"))

    async def _resolve_names(self) -> None:
        due_at = time.monotonic() + self._options.resolve_interval
        self._lookup_due_at = min(self._lookup_due_at, due_at)
        await self.discovery.resolve_names(self._sync_watchers)
        interval = due_at - time.monotonic()
        if self.discovery.dns_errors:
            interval = _RETRY_INTERVAL_SECONDS
            # Calls must not keep waiting for a DNS server that is down.
            due_at = time.monotonic() + interval + self._options.resolve_interval
        self._lookup_due_at = due_at
        # Calls may be waiting in `refresh_primaries`.
        self._publish()
        await self._wait_for_rediscovery(interval)

    async def _query_cluster(self) -> None:
        def can_query() -> bool:
            has_node = any(backend.has_proxy_service for backend in self.topology.backends.values())
            return has_node or not self._is_connecting()

        await self.wait_until(can_query, timeout=None)
        due_at = time.monotonic() + _CLUSTER_QUERY_INTERVAL_SECONDS
        self._query_due_at = min(self._query_due_at, due_at)
        await self.discovery.query_cluster(self._watchers.values())
        self._query_due_at = due_at
        self._sync_watchers()
        await self._wait_for_rediscovery(due_at - time.monotonic())

    async def _wait_for_rediscovery(self, interval: float) -> None:
        """Wait for `interval`, or until a backend goes down and may have been replaced."""

        def down_addresses() -> set[str]:
            backends = self.topology.backends.values()
            return {backend.address for backend in backends if backend.state is BackendState.DOWN}

        already_down = down_addresses()

        def has_lost_backend() -> bool:
            return bool(down_addresses() - already_down)

        await self.wait_until(has_lost_backend, with_jitter(interval))
        await self.activity.postpone_poll(is_urgent=has_lost_backend)

    async def _rotate_certificates(self, tls: TlsFiles) -> None:
        for watcher in list(self._watchers.values()):
            if watcher.channel.tls_generation != tls.generation:
                await self._reconnect(watcher, _TLS_CONNECT_TIMEOUT_SECONDS, _works_with_new_files)
        await asyncio.sleep(with_jitter(_TLS_CHECK_INTERVAL_SECONDS))

    async def _replace_silent_connections(self) -> None:
        """Try new connections to unresponsive routers and primaries, which may share an address.

        Behind a load balancer, a new connection may reach another node.
        """

        def find_silent() -> list[BackendWatcher]:
            return [
                watcher
                for watcher in self._watchers.values()
                if watcher.backend.is_unresponsive
                and watcher.backend.role is not BackendRole.REPLICA
            ]

        def is_improvement(old: Backend, new: Backend) -> bool:
            return old.is_unresponsive and new.state is BackendState.SERVING

        await self.wait_until(lambda: bool(find_silent()), timeout=None)
        for watcher in find_silent():
            await self._reconnect(watcher, POLL_TIMEOUT_SECONDS, is_improvement)
        await asyncio.sleep(with_jitter(_RETRY_INTERVAL_SECONDS))

    async def _reconnect(
        self, old: BackendWatcher, timeout: float, should_switch: Callable[[Backend, Backend], bool]
    ) -> None:
        """Open a second channel to a backend, and keep one of the two.

        Args:
            timeout: Seconds to wait for the new channel. Calls use the old one in the meantime.
            should_switch: Receives the backend as seen through the old and the new channel.
        """
        address = old.backend.address
        new = self._start_watcher(address, old.discovered)
        unused = new
        try:
            await self.wait_until(lambda: new.backend.state is not BackendState.CONNECTING, timeout)
            if self._watchers.get(address) is old and should_switch(old.backend, new.backend):
                self._watchers[address] = new
                unused = old
                self._publish()
        finally:
            # On a slow link, the old channel can be delivering a long list.
            is_application = self._options.is_application
            self._drain(unused, math.inf if is_application else self._options.drain_timeout)


def _works_with_new_files(old: Backend, new: Backend) -> bool:
    if old.is_connected and not new.is_connected:
        event = "cannot connect with the new TLS files; keeping the existing connection"
        log_backend(logging.WARNING, event, new)
        return False
    return True


def log_backend(level: int, event: str, backend: Backend, **extra: str) -> None:
    """Log an event of a backend, with `extra` as additional fields.

    The message repeats the fields, because an application's log format usually omits them.
    """
    fields = {"backend": backend.address, "backend_role": backend.role.value, **extra}
    details = [] if backend.role is BackendRole.UNKNOWN else [backend.role.value]
    details += extra.values()
    if backend.problem is not None:
        fields["reason"] = backend.problem
        details.append(backend.problem)
    suffix = f" ({', '.join(details)})" if details else ""
    log.log(level, "%s: %s%s", event, backend.address, suffix, extra=fields)


def _log_changes(previous: Topology, current: Topology) -> None:
    for address in previous.backends.keys() - current.backends.keys():
        log_backend(logging.INFO, "backend removed", previous.backends[address])
    for address, backend in current.backends.items():
        old = previous.backends.get(address)
        if old is None:
            log_backend(logging.INFO, "backend added", backend)
            continue
        if backend.state is not old.state:
            log_backend(logging.INFO, "backend state changed", backend, state=backend.state.value)
        if backend.is_foreign and not old.is_foreign:
            event = "ignoring a backend that serves another cluster's database or other indexes"
            log_backend(logging.ERROR, event, backend)
