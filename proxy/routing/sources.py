"""The order in which a replica node tries its cache, its database and its peers.

1. A write goes to the database, which rejects it. A read that needs the primary goes to a peer.
   A call that was forwarded to this node is never forwarded again.
2. The cache comes before the database, unless the database has newer data.
3. Peers come after local sources, except for stale sources whose data is older than a peer's.
4. A table lock that blocks the database also blocks the peers, so the cache comes first.

A call that sets its own lag limit skips the local sources that exceed it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto

from proxy.routing.backends import BackendStatus, Eligibility
from proxy.routing.cache_status import CacheStatus
from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.routing.freshness import Freshness, is_stale, lag_seconds
from proxy.routing.node_state import NodeState
from proxy.routing.requirements import may_use_replica
from proxy.routing.selection import is_newer
from proxy.rpcs import Rpc


class ReadSource(StrEnum):
    """Where a replica node can get a response."""

    CACHE = auto()
    DATABASE = auto()
    PEERS = auto()


@dataclass(slots=True)
class SourceConditions:
    """The state of a node's sources when a call arrives.

    Attributes:
        node: The node's state, including its lag limit.
        cache: The state of the cache, or None if it cannot serve the request.
        database: The freshness of the database, or None if unknown.
        get_peers: Returns the peers' current state. Called only if local data is stale or slow.
        now: Monotonic time in seconds.
    """

    node: NodeState
    cache: CacheStatus | None
    database: Freshness | None
    get_peers: Callable[[], Sequence[BackendStatus]]
    now: float

    def freshness(self, source: ReadSource) -> Freshness | None:
        """Return the freshness of the cache or the database."""
        if source is ReadSource.CACHE and self.cache is not None:
            return self.cache.freshness
        return self.database

    def lag(self, source: ReadSource) -> float | None:
        """Return the lag of the cache or the database in seconds, or None if it is unknown."""
        return lag_seconds(self.freshness(source), self.now)

    def is_stale(self, source: ReadSource) -> bool:
        """Return whether the cache or the database exceeds the node's lag limit."""
        return is_stale(self.freshness(source), self.node.report.max_lag, self.now)

    @property
    def has_confirmed_fresh_peer(self) -> bool:
        """Whether polling shows that a peer has fresh data and a working database.

        Quickwit's own nodes cannot be polled, and stay ready for a while without a database.
        """
        return any(
            peer.eligibility is Eligibility.ELIGIBLE and peer.has_database and peer.lsn is not None
            for peer in self.get_peers()
        )

    @property
    def is_primary_locked(self) -> bool:
        """Whether a table lock is blocking reads on the primary and, in turn, on every standby.

        A stale standby may be holding a lock that the primary has long since released.
        """
        if self.cache is None or not self.cache.is_blocked:
            return False
        return self.node.has_database and not self.is_stale(ReadSource.DATABASE)


def requires_database(headers: RequestHeaders) -> bool:
    """Return whether a call asks for the primary or a WAL position, which the cache lacks."""
    if headers.consistency is Consistency.PRIMARY:
        return True
    return headers.min_lsn is not None or headers.want_lsn


def order_sources(
    rpc: Rpc, headers: RequestHeaders, conditions: SourceConditions, *, is_forwarded: bool
) -> list[ReadSource]:
    """Return the sources to try for a call, best first. There is always at least one."""
    node = conditions.node
    can_forward = node.can_forward and rpc.is_read and not is_forwarded
    if can_forward and node.has_primary and not may_use_replica(rpc, headers):
        return [ReadSource.PEERS]

    sources = []
    limits_staleness = headers.max_lag is not None or headers.min_lsn is not None
    if not can_forward or (node.has_database and not (node.is_stale and limits_staleness)):
        sources.append(ReadSource.DATABASE)

    cache = conditions.cache
    if cache is not None and _is_cache_acceptable(cache, headers, conditions):
        if _is_database_better(cache, conditions):
            sources.append(ReadSource.CACHE)
        else:
            sources.insert(0, ReadSource.CACHE)

    if can_forward:
        sources.insert(_rank_of_peers(sources, conditions), ReadSource.PEERS)
    return sources


def _is_cache_acceptable(
    cache: CacheStatus, headers: RequestHeaders, conditions: SourceConditions
) -> bool:
    if requires_database(headers) or is_stale(cache.freshness, headers.max_lag, conditions.now):
        return False
    return conditions.node.report.serve_stale or not conditions.is_stale(ReadSource.CACHE)


def _is_database_better(cache: CacheStatus, conditions: SourceConditions) -> bool:
    if cache.is_blocked or not conditions.node.has_database:
        return False
    if conditions.is_stale(ReadSource.CACHE) and not conditions.is_stale(ReadSource.DATABASE):
        return True
    if cache.is_in_sync:
        return False
    database_lag = conditions.lag(ReadSource.DATABASE)
    if database_lag is None:
        # Nothing can be compared, but the cache is known to have stopped tracking the database.
        return conditions.is_stale(ReadSource.CACHE) or conditions.node.report.max_lag is None
    return is_newer(database_lag, conditions.lag(ReadSource.CACHE))


def _rank_of_peers(local_sources: list[ReadSource], conditions: SourceConditions) -> int:
    """Return how many of the local sources are tried before the peers."""
    for rank, source in enumerate(local_sources):
        if not conditions.is_stale(source) or conditions.is_primary_locked:
            continue
        if conditions.node.has_fresh_backend:
            return rank
        # A database of unknown lag can precede a cache that is newer than any peer.
        for peer in conditions.get_peers():
            if all(_is_peer_newer(peer, local, conditions) for local in local_sources[rank:]):
                return rank
    return len(local_sources)


def _is_peer_newer(peer: BackendStatus, source: ReadSource, conditions: SourceConditions) -> bool:
    local_lag = conditions.lag(source)
    if (
        not peer.is_serving
        or peer.eligibility is Eligibility.FOREIGN
        or is_newer(local_lag, peer.lag)
    ):
        return False
    if is_newer(peer.lag, local_lag):
        return True
    # The lags are too close to tell apart, but WAL positions are exact.
    database = conditions.node.report.database
    if database is None or database.lsn is None or peer.lsn is None:
        return False
    return conditions.node.has_database and peer.lsn > database.lsn
