"""The node as a member of its cluster: what it publishes, and what it knows of the others."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping, Sequence
from typing import Final

from proxy import __version__
from proxy.addresses import join_address
from proxy.config import NodeConfig
from proxy.gossip import view as keys
from proxy.gossip.advertised_address import find_advertise_address, resolve_setting
from proxy.gossip.agent import GossipAgent, ViewListener
from proxy.gossip.members import MemberSnapshot
from proxy.gossip.misconfiguration import MisconfigurationDetector
from proxy.gossip.searcher_fallback import SearcherFallback
from proxy.gossip.view import ClusterView, MemberView, is_loopback, member_status
from proxy.replication.heartbeat import Heartbeat, HeartbeatWriter
from proxy.roles import Role

log = logging.getLogger(__name__)

# Gossip intervals until all others know that a node is not ready.
_SPREADING_INTERVALS: Final = 2.0
# Peers send something in each interval. After so many silent ones a node has no peers.
_SILENT_INTERVALS: Final = 5.0


class Membership:
    """A node's membership from `open` to `close`. Without `proxy.gossip` it knows only itself."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self._generation = time.time_ns()
        self._agent: GossipAgent | None = None
        self._detector: MisconfigurationDetector | None = None
        self._listeners: list[ViewListener] = []
        self._logged_warnings: tuple[str, ...] = ()
        self._is_ready = False
        self._status_keys = _status_keys(config.role, ready=False, lag=None)
        self._searcher_fallback: SearcherFallback | None = None
        self._searcher_fallback_id = f"{config.node_id}-reads"
        self._searcher_fallback_timer: asyncio.TimerHandle | None = None
        # `ip:port`, "" without gossip and before `open`.
        self.gossip_address = ""
        # The cluster as this node knows it now; None before `open`.
        self.view: ClusterView | None = None

    @property
    def warnings(self) -> tuple[str, ...]:
        """What is wrong with the configuration of this node and others; each says what to do."""
        if self._detector is None or self.view is None:
            return ()
        return self._detector.warnings(self.view, time.monotonic())

    @property
    def why_alone(self) -> str:
        """Why this node has found no other member, and what to do.

        "" when it has found one, and for a node that needs none and has no seeds.
        """
        view, config = self.view, self._config
        if view is None or self._agent is None or not view.is_alone:
            return ""
        problem = self._agent.explain_silence()
        needs_others = config.role is not Role.METASTORE and not config.proxy.search_only
        if not problem and not needs_others:
            return ""
        problem = problem or "`peer_seeds` (or QW_PEER_SEEDS) names none"
        if is_loopback(view.me.gossip_address) and "`127.0.0.1:" not in problem:
            key, where = "listen_address", f"listens on {config.listen_address} only"
            if config.advertise_address and config.advertise_address != config.listen_address:
                key, where = "advertise_address", f"advertises {config.advertise_address}"
            problem += (
                f"; this node {where}: set `{key}` (or QW_{key.upper()}) to reach other hosts"
            )
        return f"no other member of cluster `{view.cluster_id}` was found: {problem}"

    @property
    def fallback_reason(self) -> str:
        """Why searchers read from this node, which is no replica's; "" while they do not."""
        return "" if self._searcher_fallback is None else self._searcher_fallback.reason

    @property
    def writer(self) -> HeartbeatWriter:
        """What this node writes into its heartbeats. Complete after `open`."""
        config, address = self._config, self.gossip_address
        return HeartbeatWriter(config.node_id, config.cluster_id, self._generation, address)

    @property
    def spreading_time(self) -> float:
        """Seconds until all others know a change of this node; 0 when there are no others."""
        interval = self._config.gossip_interval
        # Not by live members: a new member receives gossip before it knows that its peers live.
        is_alone = self._agent is None or self._agent.silence > _SILENT_INTERVALS * interval
        return 0.0 if is_alone else _SPREADING_INTERVALS * interval

    @property
    def member_counts(self) -> Mapping[str, int]:
        """The numbers of members by state, for metrics; see `ClusterView.counts`."""
        return {} if self.view is None else self.view.counts()

    @property
    def event_counts(self) -> Mapping[str, int]:
        """The events of gossip by name, for metrics."""
        return {} if self._agent is None else self._agent.counters

    def subscribe(self, listener: ViewListener) -> None:
        """Call `listener` now, if there is a view, and in this event loop after each change."""
        self._listeners.append(listener)
        if self.view is not None:
            listener(self.view)

    async def open(self, *, grpc_port: int | None = None, rest_port: int | None = None) -> None:
        """Find the address to advertise, and join the cluster. Idempotent.

        The ports are the bound ones, by default those of the configuration. `Io`, saying what to
        set, when there is no address or the gossip port cannot be bound.
        """
        if self.view is not None:
            return
        config = self._config
        listen = await resolve_setting("listen_address", config.listen_address)
        advertise = await find_advertise_address(
            config.advertise_address, listen, config.peer_seeds
        )
        grpc = join_address(str(advertise), grpc_port or config.grpc_listen_port)
        rest = join_address(str(advertise), rest_port or config.rest_listen_port)
        own_keys = initial_keys(config, grpc=grpc, rest=rest) | self._status_keys
        if config.proxy.gossip:
            members = {config.node_id: own_keys}
            if config.role is Role.METASTORE and config.proxy.searcher_fallback:
                self._searcher_fallback = SearcherFallback(time.monotonic())
                members[self._searcher_fallback_id] = own_keys | {
                    keys.ENABLED_SERVICES: Role.READ_REPLICA.value,
                    # So no node of this project takes it for a replica's.
                    keys.ROLE: Role.ROUTER.value,
                    keys.SEARCHER_FALLBACK: config.node_id,
                }
            self._agent = GossipAgent(
                config,
                members,
                listen=listen,
                advertise=advertise,
                generation=self._generation,
                on_view=self._on_view,
            )
            self.gossip_address = self._agent.view.me.gossip_address
            self._on_view(self._agent.view)
            self._agent.open()
        else:
            self._show_own_view(own_keys)
        discovery_time = 2.0 + 5.0 * config.gossip_interval
        self._detector = MisconfigurationDetector(self.writer, discovery_time=discovery_time)

    async def close(self) -> None:
        """Leave the cluster; the others notice the silence. Idempotent."""
        if self._searcher_fallback_timer is not None:
            self._searcher_fallback_timer.cancel()
        if self._agent is not None:
            await self._agent.close()

    def publish(self, ready: bool, lag: float | None) -> None:
        """Publish whether the node takes calls, and the lag of a replica in seconds.

        A change is sent at once. A lag of None is unknown.
        """
        status_keys = _status_keys(self._config.role, ready, lag)
        if status_keys == self._status_keys:
            return
        self._is_ready, self._status_keys = ready, status_keys
        if self._agent is not None:
            self._agent.set_keys(self._status_keys)
            self._update_searcher_fallback()
        elif self.view is not None:
            self._show_own_view({**self.view.me.keys, **self._status_keys})

    def note_heartbeat(self, heartbeat: Heartbeat, age: float) -> None:
        """Compare the heartbeat in the database with this node's configuration.

        `age` is seconds of the database's clock. New warnings are logged.
        """
        if self._detector is not None and not self._config.proxy.search_only:
            # A cluster that only searches reads the database of another one.
            self._detector.record_heartbeat(heartbeat, age, time.monotonic())
            self._log_warnings()

    def publish_findings(self, text: str) -> None:
        """Publish what this node finds wrong, for the status pages of the others."""
        if self._agent is not None:
            self._agent.set_keys({keys.FINDINGS: text})

    async def snapshot(self) -> list[MemberSnapshot]:
        """Return the keys of all members, for `FetchClusterState`; none without gossip."""
        return [] if self._agent is None else await self._agent.snapshot()

    def _show_own_view(self, own_keys: Mapping[str, str]) -> None:
        """Show a cluster of this node alone."""
        status = member_status(own_keys, is_live=True, was_live=True)
        node_id, now = self._config.node_id, time.monotonic()
        me = MemberView(node_id, self._generation, "", status, now, own_keys, is_self=True)
        self._on_view(ClusterView(self._config.cluster_id, (me,)))

    def _update_searcher_fallback(self) -> None:
        """Stand in for the nodes of replicas, or cease to."""
        if self._searcher_fallback is None or self._agent is None:
            return
        if self._searcher_fallback_timer is not None:
            self._searcher_fallback_timer.cancel()
        before = self._searcher_fallback.reason
        wait = self._searcher_fallback.update(
            self._agent.view, time.monotonic(), is_ready=self._is_ready
        )
        reason = self._searcher_fallback.reason
        if wait is not None:
            loop = asyncio.get_running_loop()
            self._searcher_fallback_timer = loop.call_later(wait, self._update_searcher_fallback)
        self._agent.set_keys(
            {keys.READINESS: keys.READY if reason else keys.NOT_READY}, self._searcher_fallback_id
        )
        if reason and not before:
            # In a cluster that starts, or has no such nodes, nothing was lost.
            level = logging.WARNING if self._searcher_fallback.had_replica else logging.INFO
            log.log(level, "searchers read from the primary", extra={"reason": reason})
        elif before and not reason and self._is_ready:
            log.info("searchers read from replicas again")

    def _on_view(self, view: ClusterView) -> None:
        self.view = view
        self._log_warnings()
        self._update_searcher_fallback()
        for listener in self._listeners:
            listener(view)

    def _log_warnings(self) -> None:
        before, self._logged_warnings = self._logged_warnings, self.warnings
        for warning in self._logged_warnings:
            if warning not in before:
                log.error(warning)


def _status_keys(role: Role, ready: bool, lag: float | None) -> dict[str, str]:
    """Return the keys that change while a node runs."""
    found = {keys.READINESS: keys.READY if ready else keys.NOT_READY}
    if role.is_read_only:
        steps = (str(step) for step in keys.LAG_STEPS if lag is not None and lag <= step)
        found[keys.LAG_AT_MOST] = next(steps, "unknown")
    return found


def initial_keys(config: NodeConfig, *, grpc: str, rest: str) -> dict[str, str]:
    """Return the keys of a node that starts, in the order in which they are written.

    Quickwit needs the services and the gRPC address in the first keys that it receives.
    """
    services: Sequence[str] = (config.role.value,)
    if config.role is Role.ROUTER:
        services = config.proxy.router.advertise_as
    elif config.proxy.search_only:
        # Quickwit's searchers start only once a member offers the first.
        services = (Role.METASTORE.value, Role.READ_REPLICA.value)
    own = {
        keys.ENABLED_SERVICES: ",".join(services),
        keys.GRPC_ADVERTISE_ADDR: grpc,
        keys.READINESS: keys.NOT_READY,
    }
    if config.availability_zone:
        own[keys.AVAILABILITY_ZONE] = config.availability_zone
    return own | {
        keys.STANDALONE_COMPACTORS: "false",
        keys.ROLE: config.role.value,
        keys.VERSION: __version__,
        keys.REST_ADVERTISE_ADDR: rest,
    }
