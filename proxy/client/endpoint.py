"""A backend with the gRPC channel to it, over which its health and its replication are followed.

::

    CONNECTING   until the first answer, or the first failure to connect
    SERVING      it says that it serves, and it answers
    NOT_SERVING  it says that it does not serve, or it does not answer in time, as a frozen process
    DOWN         there is no connection; it is made again

Facts: this project's nodes have the health service `read.stale`. Quickwit's nodes do not, and
their overall health counts instead. A node without health checks serves while it is connected.
`GetReplication` and `GetClusterInfo` are this project's own RPCs as well.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import cache
from typing import Any, Final, Protocol

import grpc
from grpc_health.v1 import health_pb2

from proxy.client.failures import explain
from proxy.client.options import ClientOptions
from proxy.proto.metastore_proxy.v1 import proxy_pb2 as pb
from proxy.roles import Role
from proxy.routing.backends import (
    Backend,
    BackendRole,
    BackendState,
    DiscoveredBackend,
)
from proxy.routing.consistency import parse_lsn
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.replication import ReplicationReport
from proxy.rpcs import Rpc
from proxy.telemetry.calls import Metadata
from proxy.tls import TlsFiles

log = logging.getLogger(__name__)

_HEALTH: Final = health_pb2.HealthCheckResponse
_ROLES: Final = {
    Role.READ_REPLICA.value: BackendRole.REPLICA,
    Role.ROUTER.value: BackendRole.ROUTER,
}

# Seconds that a node has to report its position. A node that answers neither this question nor any
# call in that time gets no further calls.
TIMEOUT: Final = 1.0
# Why a node ends a connection at `grpc.max_connection_age`. It takes a new one at once.
_TOO_OLD: Final = "max connection age"
# A connection that ended sooner than this (seconds) is made again after a pause.
_MIN_DURATION: Final = 1.0
_PAUSE: Final = 0.1


class Listener(Protocol):
    """The pool, as an endpoint sees it."""

    def set_state(self, endpoint: Endpoint, state: BackendState, problem: str = "") -> None:
        """Record the state of a backend, and the problem that explains it."""

    def record(self, endpoint: Endpoint, report: ReplicationReport) -> None:
        """Record what a backend reports of its database."""

    async def wait_for_primaries(self) -> None:
        """Give primaries that were just discovered time to answer."""

    async def wait_for_turn(self, role: BackendRole) -> None:
        """Wait until the position of a backend is to be asked for again."""


class Endpoint(Backend):
    """A backend that is followed from its creation until `close`.

    makes_reports   it tells its position, as nodes of this project do; None before its answer
    answered_at     when it last answered a call, if only with an error of the request; monotonic
                    seconds
    asked_at        when the last request for its position began that has ended since
    is_closed       it gets no further calls
    """

    def __init__(
        self,
        address: str,
        member: DiscoveredBackend,
        options: ClientOptions,
        tls: TlsFiles | None,
        listener: Listener,
    ) -> None:
        super().__init__(address, member.role, member.node_id, member.zone)
        self.member = member
        self.makes_reports: bool | None = None
        self.answered_at = self.asked_at = 0.0
        self.is_closed = False
        self.tls_generation = 0 if tls is None else tls.generation
        self._listener = listener
        self._is_healthy = False
        # Why the backend cannot serve although it is connected; None before the first answer.
        self._silence: str | None = None
        self._channel = options.create_channel(address, member.authority, tls)
        # Each returns gRPC's callable for the path of a method.
        self._unary: Any = cache(self._channel.unary_unary)
        self._stream: Any = cache(self._channel.unary_stream)
        self._following = asyncio.create_task(self._follow(), name=f"metastore-client {address}")

    async def close(self, timeout: float) -> None:
        """Give calls in flight `timeout` seconds, then cancel them."""
        self._following.cancel()
        await asyncio.wait({self._following})
        await self._channel.close(timeout)

    @property
    def is_connected(self) -> bool:
        """Whether a call can be sent at once."""
        return self._channel.get_state() is grpc.ChannelConnectivity.READY

    def send(self, rpc: Rpc, request: bytes, timeout: float, metadata: Metadata) -> Any:
        """Send a call; return the library's object for it."""
        method = self._stream(rpc.path) if rpc.is_streaming else self._unary(rpc.path)
        return method(request, timeout=timeout, metadata=metadata)

    async def get_cluster_info(self) -> pb.GetClusterInfoResponse:
        """Return the members of the node's cluster. `AioRpcError` when the node does not answer."""
        request = pb.GetClusterInfoRequest(without_primary=True).SerializeToString()
        return pb.GetClusterInfoResponse.FromString(await self._ask("GetClusterInfo", request))

    def _ask(self, name: str, request: bytes = b"") -> Any:
        return self._unary(f"/metastore.proxy.v1.ProxyService/{name}")(request, timeout=TIMEOUT)

    async def _follow(self) -> None:
        """Tell the state until cancelled; connect again whenever the connection ends."""
        was_short = False
        while True:
            started = time.monotonic()
            try:
                # A first failure shows at once. After that the channel keeps trying by itself.
                problem = await self._follow_connection(wait_for_ready=was_short)
            except Exception:
                # A defect must not leave the backend as it is for ever.
                log.exception("backend not followed", extra={"backend": self.address})
                problem = "the client cannot follow it, see its log"
            if problem != _TOO_OLD:
                self._listener.set_state(self, BackendState.DOWN, problem)
            was_short = time.monotonic() - started < _MIN_DURATION
            if was_short:
                await asyncio.sleep(_PAUSE * random.uniform(0.5, 1.0))  # noqa: S311

    async def _follow_connection(self, *, wait_for_ready: bool) -> str:
        """Follow health and replication while the connection lasts; return why it ended."""
        self._silence = self.makes_reports = None
        questions: asyncio.Task[None] | None = None
        async with asyncio.TaskGroup() as tasks:
            try:
                async with aclosing(self._watch_health(wait_for_ready=wait_for_ready)) as health:
                    async for is_healthy in health:
                        self._is_healthy = is_healthy
                        if questions is None:
                            questions = tasks.create_task(self._ask_for_position())
                        self._tell_state()
            except grpc.aio.AioRpcError as error:
                return explain(error)
            finally:
                if questions is not None:
                    questions.cancel()
        return "the node ended the health check"

    async def _watch_health(self, *, wait_for_ready: bool) -> AsyncGenerator[bool, None]:
        """Yield whether the backend says that it serves, now and after each change."""
        method: Any = self._channel.unary_stream(
            "/grpc.health.v1.Health/Watch",
            health_pb2.HealthCheckRequest.SerializeToString,
            _HEALTH.FromString,
        )
        for service in ("read.stale", ""):
            request = health_pb2.HealthCheckRequest(service=service)
            watch = method(request, wait_for_ready=wait_for_ready)
            try:
                async for answer in watch:
                    # The library gives None for an answer that does not parse.
                    status = getattr(answer, "status", None)
                    if service and status == _HEALTH.SERVICE_UNKNOWN:
                        break
                    yield status == _HEALTH.SERVING
                else:
                    return
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    await self._channel.channel_ready()
                    yield True
                    await self._channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
                    return
                if not service or error.code() is not grpc.StatusCode.NOT_FOUND:
                    raise
            finally:
                watch.cancel()

    def _tell_state(self) -> None:
        if self._silence is not None:
            is_serving = self._is_healthy and not self._silence
            state = BackendState.SERVING if is_serving else BackendState.NOT_SERVING
            self._listener.set_state(self, state, self._silence)

    async def _ask_for_position(self) -> None:
        """Ask for the position of the node's database again and again, if it tells one."""
        while self.makes_reports is not False:
            requested_at = time.monotonic()
            silence = await self._get_replication(requested_at)
            self.asked_at = requested_at
            if self._silence is None and self.role is BackendRole.REPLICA:
                # A replica of another cluster is recognised only once a primary has reported.
                await self._listener.wait_for_primaries()
            self._silence = silence
            self._tell_state()
            await self._listener.wait_for_turn(self.role)

    async def _get_replication(self, requested_at: float) -> str:
        """Ask once; return why the backend cannot serve, "" when it can."""
        try:
            answer = pb.GetReplicationResponse.FromString(await self._ask("GetReplication"))
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                self.makes_reports = False
                self._learn_role("")
            # Perhaps this process itself was held up.
            is_late = time.monotonic() - requested_at > 1.5 * TIMEOUT
            if error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED or is_late:
                return self._silence or ""
            return self._unless_it_answers(requested_at, f"it has not answered for {TIMEOUT:g} s")
        self.makes_reports = True
        self.node_id, self.zone = answer.node_id, answer.availability_zone
        self._learn_role(answer.role)
        is_replica = answer.role == Role.READ_REPLICA.value
        # A replica's node may have a copy of the data, and serves without its database.
        if answer.database_reachable or (is_replica and answer.HasField("lag")):
            self._listener.record(self, _read_report(answer, requested_at))
        elif is_replica:
            # The node itself notices several seconds later.
            return self._unless_it_answers(requested_at, "its database does not answer")
        return ""

    def _learn_role(self, role: str) -> None:
        """Use the node's role unless the user named one. Quickwit's nodes count as primaries."""
        if self.member.role is BackendRole.UNKNOWN:
            self.role = _ROLES.get(role, BackendRole.PRIMARY)

    def _unless_it_answers(self, since: float, silence: str) -> str:
        """Return `silence`, unless calls were answered meanwhile: then the node is only slow."""
        return (self._silence or "") if self.answered_at > since else silence


def _read_report(answer: pb.GetReplicationResponse, requested_at: float) -> ReplicationReport:
    freshness = None
    if answer.HasField("lag"):
        # A proof by the WAL is as good as one by the heartbeat. Nodes of before 0.2 name none.
        proof = LagSource.STANDBY if answer.lag_proof == LagSource.STANDBY else LagSource.HEARTBEAT
        freshness = Freshness(requested_at - answer.lag, proof)
    return ReplicationReport(
        requested_at=requested_at,
        received_at=time.monotonic(),
        in_recovery=answer.in_recovery,
        lsn=parse_lsn(answer.lsn),
        timeline=answer.timeline,
        identity=answer.cluster_identity,
        freshness=freshness,
    )
