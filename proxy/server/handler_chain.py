"""Serves a replica node's calls from its own data or from its peers, as the ranking decides."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace
from typing import Protocol

from proxy import errors
from proxy.client.client_call import GetRivals
from proxy.config import NodeConfig
from proxy.routing import consistency
from proxy.routing.ranking import Candidate, CandidateKind, LagLimits, best_candidates
from proxy.routing.requirements import Requirements, resolve_requirements
from proxy.server.forwarding_handler import ForwardingHandler
from proxy.server.server_call import (
    CallHandler,
    Origin,
    ResponseMessages,
    ServerCall,
    StartedResponse,
    may_succeed_elsewhere,
    start_response,
)
from proxy.state.node_state import NodeState


class LocalRead(Protocol):
    """One read's attempts on a node's own data.

    Attributes:
        error: The error of the latest candidate that failed.
    """

    error: errors.MetastoreError | None

    @property
    def requirements(self) -> Requirements:
        """The conditions that a peer must meet to serve the read instead."""

    @property
    def origin(self) -> Origin:
        """Describes the data of the latest attempt. Final once its response has ended."""

    def candidates(self) -> list[Candidate]:
        """Return the current state of the candidates that have not failed."""

    async def start(self, get_rivals: GetRivals) -> StartedResponse[bytes] | None:
        """Start a response, or return None once a rival outranks the remaining candidates.

        Raises:
            MetastoreError: The read failed with an error that no other candidate would avoid.
        """

    def explain(self) -> errors.MetastoreError:
        """Return why no candidate could be tried."""

    def record_outcome(self) -> None:
        """Count a cache miss if the ranking passed over the cache."""


class LocalData(CallHandler, Protocol):
    """A node's own data. As a `CallHandler`, it rejects calls that need a primary node."""

    def prepare_read(self, call: ServerCall, requirements: Requirements) -> LocalRead:
        """Return the state of a read, without starting it."""


class HandlerChain:
    """The `CallHandler` of a replica node.

    The first candidate to produce a message serves the whole call, so that a response never mixes
    two snapshots. Writes are rejected, and a call that was forwarded here is not forwarded again.
    """

    def __init__(
        self,
        config: NodeConfig,
        local: LocalData,
        forwarding: ForwardingHandler | None,
        get_state: Callable[[], NodeState],
    ) -> None:
        self._config = config
        self._local = local
        self._forwarding = forwarding
        self._get_state = get_state
        settings = config.proxy
        self._limits = LagLimits.from_settings(settings.max_lag, serve_stale=settings.serve_stale)

    def handle(self, call: ServerCall) -> ResponseMessages:
        """Return the response messages of the best candidate."""
        rpc = call.method
        headers = consistency.read_headers(rpc, call.metadata)
        requirements = resolve_requirements(rpc, headers, self._limits)
        forwarding = None if call.is_forwarded else self._forwarding
        if requirements.allows_replica:
            return self._serve_ranked(call, requirements, forwarding)
        if rpc.is_read and forwarding is not None and self._get_state().has_primary:
            return forwarding.handle(call)
        # Without a primary node, other reads are served here unless the caller insists on one.
        requirements = resolve_requirements(rpc, replace(headers, allow_replica=True), self._limits)
        if not requirements.allows_replica:
            return self._local.handle(call)
        return self._serve_ranked(call, requirements, None)

    async def _serve_ranked(
        self, call: ServerCall, requirements: Requirements, peers: ForwardingHandler | None
    ) -> ResponseMessages:
        call.start_attempt()
        read = None
        try:
            try:
                read = self._local.prepare_read(call, requirements)
                first, rest = await _start_best(call, read, peers)
            except errors.Unsupported as error:
                first, rest = await _start_on_newer_peer(call, requirements, peers, error)
            async with aclosing(rest):
                if first is not None:
                    yield first
                    async for message in rest:
                        yield message
        finally:
            if read is not None:
                read.record_outcome()
                if not call.served_by:
                    call.set_origin(self._config, read.origin)


async def _start_best(
    call: ServerCall, read: LocalRead, peers: ForwardingHandler | None
) -> StartedResponse[bytes]:
    """Try the local candidates that outrank all peers, then the peers, then the remaining ones.

    Each side gives up as soon as the other has a better candidate.
    """
    peer_error = None
    if peers is not None:
        if (response := await read.start(lambda: peers.candidates(read.requirements))) is not None:
            return response
        requirements = read.requirements
        candidates = [*read.candidates(), *peers.candidates(requirements)]
        best = best_candidates(candidates, requirements.limits)
        if best and best[0].kind >= CandidateKind.REPLICA_NODE:
            try:
                return await start_response(peers.forward(call, requirements, read.candidates))
            except errors.MetastoreError as error:
                if not (may_succeed_elsewhere(error) or isinstance(error, errors.Unsupported)):
                    raise
                peer_error = error
    if (response := await read.start(tuple)) is not None:
        return response
    raise read.error or peer_error or read.explain()


async def _start_on_newer_peer(
    call: ServerCall,
    requirements: Requirements,
    peers: ForwardingHandler | None,
    rejection: errors.Unsupported,
) -> StartedResponse[bytes]:
    """Offer a read that this node does not understand to its peers, however fresh its own data is.

    Raises:
        Unsupported: No peer understands the read, or none is available.
    """
    if peers is None or not best_candidates(peers.candidates(requirements), requirements.limits):
        raise rejection
    call.start_attempt()
    try:
        return await start_response(peers.forward(call, requirements, tuple))
    except errors.MetastoreError as error:
        if error.is_retryable:
            raise rejection from None
        raise
