"""Runs the gossip protocol of one member on a UDP socket, in a thread of its own.

A member that is silent for some seconds is dead to the others. With the thread a node goes on
gossiping whatever holds up its event loop. The thread alone uses the protocol, so there is no lock
by which a flood of datagrams could hold up the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import math
import select
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from random import Random
from typing import Final

from proxy import errors
from proxy.addresses import join_address, parse_seed
from proxy.config import NodeConfig
from proxy.gossip.advertised_address import SeedAddresses, watch_seeds
from proxy.gossip.members import MemberSnapshot
from proxy.gossip.protocol import Datagram, GossipProtocol, endpoint_text
from proxy.gossip.settings import GossipSettings
from proxy.gossip.view import FIXED_KEYS, ClusterView
from proxy.gossip.wire import MAX_DATAGRAM, Endpoint, IpAddress, MemberId

log = logging.getLogger(__name__)

ViewListener = Callable[[ClusterView], None]

_RECEIVE_BUFFER: Final = 1 << 20
# New keys are sent at once, but not sooner after a tick than this part of the interval: the failure
# detectors of peers expect a steady rhythm.
_MIN_PAUSE: Final = 0.1
# A member that starts sends so many times with this pause, or until it knows that all others live:
# that takes three answers of each.
_FIRST_TICKS: Final = 10
# Intervals without a tick that are a pause of this node: it lacked CPU, or its machine stood still.
_PAUSE: Final = 2.0
_CLOSE_TIMEOUT: Final = 5.0
_MAX_PEERS_LOGGED: Final = 1_000


class GossipAgent:
    """A member of a cluster from `open` to `close`. A process may have several, each on its port.

    keys        the first keys by node ID: of the node, and of further members that it speaks for
    listen      the address to bind; `port` is then the bound port
    advertise   the address at which other members reach this one
    generation  must be larger than that of any earlier run
    on_view     called in the event loop that made the agent, after each change of the view

    The port is bound at once. `Io` when it cannot be, or when a key or an address cannot be
    published. `view` is the cluster as it is known now. It, `counters` and `silence` may be read in
    any thread, also after `close`.
    """

    def __init__(
        self,
        config: NodeConfig,
        keys: Mapping[str, Mapping[str, str]],
        *,
        listen: IpAddress,
        advertise: IpAddress,
        generation: int,
        on_view: ViewListener,
    ) -> None:
        now, node_id = time.monotonic(), config.node_id
        self._interval = config.gossip_interval
        self._socket = _bind(listen, config.gossip_listen_port)
        self._has_ipv6 = listen.version == 6
        self.port = self._socket.getsockname()[1]
        settings = GossipSettings(config.cluster_id, self._interval, config.gossip_protocol_version)
        try:
            me = MemberId(node_id, generation, advertise, self.port)
            self._protocol = GossipProtocol(me, settings, keys[node_id], now=now, rng=Random())  # noqa: S311
            for other_id in keys.keys() - {node_id}:
                self._protocol.add_member(other_id, keys[other_id], now)
            self._seeds = [parse_seed(seed, self.port) for seed in config.peer_seeds]
        except ValueError as error:
            self._socket.close()
            raise errors.Io(f"this node cannot join its cluster: {error}") from error
        self.view = self._protocol.view(now)
        self._keys = {member: dict(its_keys) for member, its_keys in keys.items()}
        self._on_view = on_view
        self._opener = asyncio.get_running_loop()
        # What the thread is to call. A byte on the socket pair wakes the thread for these calls.
        self._calls: deque[Callable[[], None]] = deque()
        self._waker, self._woken = socket.socketpair()
        self._thread = threading.Thread(target=self._run, name=f"gossip {node_id}", daemon=True)
        self._last_received = self._last_tick = self._next_tick = -math.inf
        self._first_ticks = _FIRST_TICKS
        self._seed_addresses: SeedAddresses = {}
        self._seed_endpoints: frozenset[Endpoint] = frozenset()
        # Why nothing can be sent to some peers.
        self._unreachable: dict[Endpoint, str] = {}

    @property
    def counters(self) -> Mapping[str, int]:
        """The events since the start: see `GossipProtocol`; `send_errors` and `loop_errors`."""
        return Counter(self._protocol.counters)

    @property
    def silence(self) -> float:
        """Seconds since the last datagram arrived; infinite before the first."""
        return time.monotonic() - self._last_received

    def open(self) -> None:
        """Start to gossip. To be called once."""
        self._thread.start()
        self._watching = asyncio.create_task(watch_seeds(self._seeds, self._use_seeds))

    async def close(self) -> None:
        """Stop within 5 seconds; other members notice the silence. Idempotent."""
        self._watching.cancel()
        self._waker.close()
        await asyncio.to_thread(self._thread.join, _CLOSE_TIMEOUT)
        if self._thread.is_alive():
            log.error("the gossip thread did not stop", extra={"seconds": _CLOSE_TIMEOUT})

    def set_keys(self, keys: Mapping[str, str], node_id: str | None = None) -> None:
        """Write keys of this node, or of a further member, and send those that changed at once.

        `ValueError` for a change of `FIXED_KEYS`: Quickwit misses it while the member is ready.
        """
        node_id = node_id or self.view.me.node_id
        known = self._keys[node_id]
        changed = {key: value for key, value in keys.items() if known.get(key) != value}
        for key in changed.keys() & set(FIXED_KEYS):
            raise ValueError(f"`{key}` cannot change while the node runs")
        known.update(changed)
        if changed:
            self._call(lambda: self._write_keys(changed, node_id))

    def explain_silence(self) -> str:
        """Return what became of each seed, where they led to no other member."""
        me, refused_by = self._protocol.members.me.endpoint, self.view.refused_by
        problems = []
        for seed, found in self._seed_addresses.items():
            if isinstance(found, str):
                problems.append(f"`{seed.address}` cannot be resolved ({found})")
                continue
            for endpoint in found & self._seed_endpoints - {me, ("127.0.0.1", me[1])}:
                reason = self._unreachable.get(endpoint, "")
                if endpoint_text(endpoint) in refused_by:
                    problem = "belongs to another cluster"
                else:
                    problem = f"cannot be reached ({reason})" if reason else "does not answer"
                problems.append(f"`{seed.address}` {problem}")
        return ", ".join(dict.fromkeys(problems))

    async def snapshot(self) -> list[MemberSnapshot]:
        """Return the keys of all members, tombstones included. `Unavailable` after `close`."""
        answer = Future[list[MemberSnapshot]]()

        def write() -> None:
            if answer.set_running_or_notify_cancel():
                answer.set_result(self._protocol.snapshot())

        if not self._call(write):
            raise errors.Unavailable("the node has left its cluster")
        return await asyncio.wrap_future(answer)

    def _use_seeds(self, addresses: SeedAddresses) -> None:
        self._seed_addresses = addresses
        found = (each for each in addresses.values() if not isinstance(each, str))
        seeds = frozenset[Endpoint]().union(*found)
        reachable = frozenset(seed for seed in seeds if self._has_ipv6 or ":" not in seed[0])
        self._seed_endpoints = reachable or seeds
        self._call(self._tick_soon)

    def _call(self, function: Callable[[], None]) -> bool:
        """Have the gossip thread call a function. Return False after `close`."""
        if self._waker.fileno() < 0:
            return False
        self._calls.append(function)
        # A full buffer wakes the thread as well.
        with suppress(BlockingIOError):
            self._waker.send(b"\0", socket.MSG_DONTWAIT)
        return True

    # In the gossip thread

    def _run(self) -> None:
        # A plain loop costs an idle node less than an event loop.
        poller = select.poll()
        poller.register(self._socket, select.POLLIN)
        poller.register(self._woken, select.POLLIN)
        with self._socket, self._woken:
            while True:
                try:
                    while self._calls:
                        self._calls.popleft()()
                    if time.monotonic() >= self._next_tick:
                        self._tick()
                    wait = max(0.0, self._next_tick - time.monotonic())
                    for descriptor, _ in poller.poll(1_000 * wait):
                        if descriptor == self._socket.fileno():
                            self._receive()
                        elif not self._woken.recv(1_024):
                            return
                except Exception:
                    # Whatever it is: a member that stops gossiping is dead to all others.
                    self._protocol.counters["loop_errors"] += 1
                    log.exception("gossip goes on after an error")

    def _write_keys(self, keys: Mapping[str, str], node_id: str) -> None:
        self._protocol.set_keys(keys, node_id)
        if self._publish_view():
            self._tick_soon()

    def _tick(self) -> None:
        now = time.monotonic()
        after_pause = now - self._last_tick > _PAUSE * self._interval
        self._last_tick = now
        # First, so that an error cannot end the rhythm.
        self._next_tick = now + self._interval
        self._send(self._protocol.tick(now, self._seed_endpoints, after_pause=after_pause))
        self._publish_view()
        if self._first_ticks and self._seed_endpoints:
            self._first_ticks -= 1
            others = [member for member in self._protocol.members if not member.is_own]
            if not others or not all(member.is_live for member in others):
                self._tick_soon()

    def _tick_soon(self) -> None:
        self._next_tick = self._last_tick + _MIN_PAUSE * self._interval

    def _receive(self) -> None:
        try:
            data, source = self._socket.recvfrom(MAX_DATAGRAM)
        except OSError:
            return  # reports what happened to an earlier datagram: the socket is fine
        self._last_received = now = time.monotonic()
        self._send(self._protocol.receive(now, data, source))
        self._publish_view()

    def _send(self, datagrams: Sequence[Datagram]) -> None:
        for to, data in datagrams:
            try:
                self._socket.sendto(data, self._mapped(to))
            except OSError as error:
                self._protocol.counters["send_errors"] += 1
                if to not in self._unreachable and len(self._unreachable) < _MAX_PEERS_LOGGED:
                    reason = self._unreachable[to] = error.strerror or str(error)
                    log.warning(
                        "gossip cannot be sent to a peer",
                        extra={"peer": endpoint_text(to), "reason": reason},
                    )
            else:
                self._unreachable.pop(to, None)

    def _mapped(self, to: Endpoint) -> Endpoint:
        """Return an endpoint in the form of the socket's family. `OSError` when it has none."""
        is_ipv6 = ":" in to[0]
        if self._has_ipv6:
            return to if is_ipv6 else (f"::ffff:{to[0]}", to[1])
        if is_ipv6:
            raise OSError("this node listens on IPv4 only: set `listen_address` to `::`")
        return to

    def _publish_view(self) -> bool:
        """Hand a changed view to the opener's event loop. Return whether it has changed."""
        view = self._protocol.view(time.monotonic())
        if view is self.view:
            return False
        self.view = view
        # The opener's loop may have ended without closing the agent.
        with suppress(RuntimeError):
            self._opener.call_soon_threadsafe(self._on_view, view)
        return True


def _bind(ip: IpAddress, port: int) -> socket.socket:
    family = socket.AF_INET if ip.version == 4 else socket.AF_INET6
    bound = socket.socket(family, socket.SOCK_DGRAM)
    try:
        if family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER)
        bound.setblocking(False)
        bound.bind((str(ip), port))
    except OSError as error:
        bound.close()
        raise errors.Io(
            f"cannot listen on {join_address(str(ip), port)} (UDP) for gossip ({error.strerror}): "
            "is another process using `gossip_listen_port`, and is `listen_address` one of this "
            "host? `proxy.gossip: false` starts a node that is in no cluster"
        ) from error
    return bound
