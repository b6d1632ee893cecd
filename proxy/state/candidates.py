"""Lists everything that could serve a call. Reads, readiness and the status page all use this."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from proxy.routing.backends import Backend, BackendRole, BackendState, Peers
from proxy.routing.consistency import Consistency
from proxy.routing.freshness import oldest
from proxy.routing.ranking import LOST_DATA, Candidate, CandidateKind, Condition
from proxy.routing.requirements import Requirements
from proxy.state.upstream_report import UpstreamReport


def list_candidates(
    requirements: Requirements, upstreams: Sequence[UpstreamReport], peers: Peers, now: float
) -> list[Candidate]:
    """Return the candidates for a call, as input for the ranking.

    Args:
        requirements: Which kinds of candidates may serve the call.
        upstreams: Those of this node's databases that the call needs. A client has none.
        peers: The nodes that the call may be sent to.
        now: The time in monotonic seconds.
    """
    backends = [
        backend.restricted_to(requirements.databases)
        for backend in _current_backends(peers, requirements)
    ]
    waiting_peers = [backend.restricted_to(requirements.databases) for backend in peers.waiting]
    waiting = _waiting_caches(upstreams, waiting_peers, requirements)
    candidates: list[Candidate] = []
    for upstream in upstreams:
        for candidate in _local_candidates(upstream, requirements, waiting, now):
            if candidate.is_cache and _is_copy_of_loss(upstream, waiting_peers):
                candidate.lag = LOST_DATA
            candidates.append(candidate)
    for backend in backends:
        for candidate in _peer_candidates(backend, peers, requirements, now):
            if _lacks_data(backend, waiting, requirements):
                candidate.lag = LOST_DATA
            if _may_try(candidate, backend, requirements):
                candidates.append(candidate)
    if requirements.needs_cache:
        return [candidate for candidate in candidates if candidate.is_cache]
    return candidates


def is_stalled(backend: Backend | None, requirements: Requirements) -> bool:
    """Return whether a read that is running on a node is unlikely to finish.

    Draining, removal, an ejection and the fallback limit only keep new calls away.
    """
    if backend is None:
        return False
    needed = backend.restricted_to(requirements.databases)
    return backend.problem is not None or not _has_data(needed, requirements)


def _local_candidates(
    upstream: UpstreamReport, requirements: Requirements, waiting: Mapping[str, str], now: float
) -> Iterator[Candidate]:
    name = upstream.name
    cache = upstream.cache
    if cache is not None and cache.is_available and requirements.allows_cache:
        is_frozen = not cache.is_syncing
        yield Candidate(
            CandidateKind.CACHE, cache.lag(now), name=name, is_cache=True, is_frozen=is_frozen
        )

    database = upstream.database
    condition = Condition.USABLE
    if not database.is_usable:
        # A searcher makes only six calls at a time, so waiting for one of several databases that
        # is known to be down would delay searches of the others.
        is_one_of_several = name != ""
        if requirements.is_forwarded or (is_one_of_several and database.problem is not None):
            return
        condition = Condition.FAILING
    elif upstream.is_ejected and requirements.allows_cache:
        condition = Condition.EJECTED
    if name not in waiting:
        lag = requirements.lag_of(database.freshness, now)
        yield Candidate(CandidateKind.DATABASE, lag, condition, name)
    elif requirements.limits.admits(LOST_DATA):
        yield Candidate(CandidateKind.DATABASE, LOST_DATA, condition, name)


def _current_backends(peers: Peers, requirements: Requirements) -> list[Backend]:
    """Return the connected backends of this cluster, except primaries on a superseded timeline."""
    if not peers.backends:
        return []
    backends = [
        backend
        for backend in peers.backends.values()
        if backend.is_connected and not backend.is_foreign
    ]
    primaries = [backend for backend in backends if backend.role is BackendRole.PRIMARY]
    if not requirements.allows_replica:
        primaries = [primary for primary in primaries if not primary.in_recovery]
    timeline = max((primary.timeline for primary in primaries), default=0)
    roles = [BackendRole.ROUTER]
    if requirements.allows_replica:
        roles.append(BackendRole.REPLICA)
    return [
        *(node for node in backends if node.role in roles and node.state is BackendState.SERVING),
        *(primary for primary in primaries if primary.timeline in (0, timeline)),
    ]


def _peer_candidates(
    backend: Backend, peers: Peers, requirements: Requirements, now: float
) -> Iterator[Candidate]:
    address = backend.address
    condition = _peer_condition(backend, peers, requirements, now)
    lag = requirements.lag_of(backend.freshness, now)
    if backend.role is BackendRole.ROUTER:
        yield Candidate(CandidateKind.ROUTER, 0.0, condition, address)
    elif backend.role is BackendRole.PRIMARY:
        if not requirements.allows_replica or peers.max_fallbacks != 0:
            yield Candidate(CandidateKind.PRIMARY_NODE, lag, condition, address)
    elif not (requirements.allows_cache and backend.databases and backend.is_warm):
        yield Candidate(CandidateKind.REPLICA_NODE, lag, condition, address)
    else:
        databases = backend.databases
        prefers_cache = all(database.prefers_cache for database in databases)
        is_frozen = not all(database.is_cache_syncing for database in databases)
        yield Candidate(
            CandidateKind.REPLICA_NODE,
            lag,
            condition,
            address,
            is_cache=prefers_cache,
            is_frozen=prefers_cache and is_frozen,
        )
        if not prefers_cache:
            freshness = oldest(database.cache_freshness for database in databases)
            lag = requirements.lag_of(freshness, now)
            yield Candidate(
                CandidateKind.PEER_CACHE, lag, name=address, is_cache=True, is_frozen=is_frozen
            )


def _peer_condition(
    backend: Backend, peers: Peers, requirements: Requirements, now: float
) -> Condition:
    is_fallback = backend.role is BackendRole.PRIMARY and requirements.allows_replica
    if is_fallback and peers.max_fallbacks is not None and peers.fallbacks >= peers.max_fallbacks:
        return Condition.FULL
    if backend.state is not BackendState.SERVING:
        return Condition.NOT_READY
    if not _has_data(backend, requirements):
        return Condition.FAILING
    if len(backend.databases) > 1 and requirements.databases is None:
        # The call may not need the node's worst database, so the node is still a last resort. It
        # enforces the limit itself.
        lag = requirements.lag_of(backend.freshness, now)
        if not requirements.limits.admits(lag):
            return Condition.FAILING
    if not peers.traffic[backend.address].breaker.allows_call(now):
        return Condition.EJECTED
    return Condition.USABLE


def _has_data(backend: Backend, requirements: Requirements) -> bool:
    has_cache = backend.has_cache and requirements.allows_cache
    return backend.has_database or has_cache or backend.role is BackendRole.ROUTER


def _may_try(candidate: Candidate, backend: Backend, requirements: Requirements) -> bool:
    """Exclude a last resort that would exceed the hard limit without noticing it."""
    # Quickwit's nodes ignore the lag headers, and a node may not know that data has been lost.
    is_enforced = backend.has_proxy_service and candidate.lag != LOST_DATA
    return is_enforced or requirements.limits.admits(candidate.lag)


def _waiting_caches(
    upstreams: Sequence[UpstreamReport], backends: Sequence[Backend], requirements: Requirements
) -> dict[str, str]:
    """Return the names of the databases that lack some of a cache's data, with their identities."""
    if not requirements.allows_replica or requirements.consistency is not Consistency.EVENTUAL:
        return {}
    waiting = {
        database.name: backend.identity
        for backend in backends
        for database in backend.databases
        if database.is_cache_waiting
    }
    for upstream in upstreams:
        if upstream.cache is not None and upstream.cache.is_waiting:
            waiting[upstream.name] = upstream.database.identity
    return waiting


def _is_copy_of_loss(upstream: UpstreamReport, waiting_peers: Sequence[Backend]) -> bool:
    """Return whether this node's cache follows a database that a peer's cache is waiting for."""
    if upstream.cache is None or upstream.cache.is_waiting:
        return False
    # A peer that cannot read its database would not notice that there is no more reason to wait.
    return any(
        database.name == upstream.name and database.is_cache_waiting and database.has_database
        for backend in waiting_peers
        for database in backend.databases
    )


def _lacks_data(backend: Backend, waiting: Mapping[str, str], requirements: Requirements) -> bool:
    """Return whether a backend reads a database that a cache is waiting for."""
    if not waiting or backend.role is BackendRole.ROUTER:
        return False
    intact = {
        database.name
        for database in backend.databases
        if database.is_cache_waiting and requirements.allows_cache
    }
    return any(
        name not in intact and (not identity or backend.identity in ("", identity))
        for name, identity in waiting.items()
    )
