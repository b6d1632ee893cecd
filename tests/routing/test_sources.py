"""The order in which a replica node tries its cache, its database and its peers."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest

from proxy.problems import Problem, ProblemCode
from proxy.routing.backends import BackendRole, BackendState, BackendStatus, Eligibility
from proxy.routing.cache_status import CacheState, CacheStatus
from proxy.routing.consistency import NO_HEADERS, Consistency, RequestHeaders
from proxy.routing.database_report import DatabaseReport
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.node_state import NodeReport, evaluate
from proxy.routing.sources import SourceConditions, order_sources
from proxy.rpcs import RPCS

NOW = 1000.0
LSN = 100
MAX_LAG_SECONDS = 10.0


@dataclass(frozen=True)
class Scenario:
    """A call and the state of the node that receives it. By default, everything is healthy."""

    rpc: str = "ListSplits"
    headers: RequestHeaders = NO_HEADERS
    is_forwarded: bool = False
    serve_stale: bool = True
    has_database: bool = True
    database_lag: float | None = 0.1
    has_cache: bool = True
    cache_lag: float | None = 0.5
    is_in_sync: bool = True
    is_blocked: bool = False
    has_primary: bool = True
    peer_lag: float | None = None
    peer_lsn: int = LSN


LAGGING = Scenario(database_lag=30, cache_lag=30.5)
NO_PRIMARY = replace(LAGGING, has_primary=False)
OUTAGE = Scenario(has_database=False, database_lag=None, cache_lag=30, is_in_sync=False)
LOCKED = Scenario(cache_lag=30, is_in_sync=False, is_blocked=True)

CASES = [
    (Scenario(), "cache database peers"),
    (Scenario(has_primary=False), "cache database"),
    (Scenario(is_forwarded=True), "cache database"),
    (Scenario(is_in_sync=False, cache_lag=8), "database cache peers"),
    (Scenario(cache_lag=30), "database peers cache"),
    (Scenario(cache_lag=None), "database peers cache"),
    (Scenario(has_cache=False), "database peers"),
    (Scenario("CreateIndex", has_cache=False), "database"),
    (Scenario("ListShards", has_cache=False), "peers"),
    (Scenario("ListShards", has_cache=False, has_primary=False, peer_lag=1), "database peers"),
    # The cache does not meet the caller's requirements.
    (Scenario(headers=RequestHeaders(max_lag=0.0)), "database peers"),
    (Scenario(headers=RequestHeaders(min_lsn=1)), "database peers"),
    (Scenario(headers=RequestHeaders(want_lsn=True)), "database peers"),
    (Scenario(headers=RequestHeaders(consistency=Consistency.PRIMARY)), "database peers"),
    # The standby is lagging.
    (LAGGING, "peers cache database"),
    (replace(LAGGING, headers=RequestHeaders(max_lag=5.0)), "peers"),
    # Every source is stale, and the newest wins.
    (replace(NO_PRIMARY, peer_lag=60), "cache database peers"),
    (replace(NO_PRIMARY, peer_lag=30.2), "cache database peers"),
    (replace(NO_PRIMARY, peer_lag=30.2, peer_lsn=LSN + 1), "peers cache database"),
    (replace(NO_PRIMARY, peer_lag=20), "peers cache database"),
    (replace(NO_PRIMARY, peer_lag=60, has_cache=False), "database peers"),
    (replace(NO_PRIMARY, peer_lag=60, cache_lag=90, is_in_sync=False), "database peers cache"),
    (replace(NO_PRIMARY, database_lag=90, is_in_sync=False), "cache database"),
    (replace(NO_PRIMARY, peer_lag=60, database_lag=None, cache_lag=None), "peers cache database"),
    (replace(NO_PRIMARY, peer_lag=60, database_lag=None, is_in_sync=False), "database cache peers"),
    # The database is down.
    (OUTAGE, "peers cache"),
    (replace(OUTAGE, cache_lag=1), "cache peers"),
    (replace(OUTAGE, has_primary=False, peer_lag=1), "peers cache"),
    (replace(OUTAGE, has_primary=False, peer_lag=29.5), "cache peers"),
    (replace(OUTAGE, has_primary=False), "cache database"),
    (replace(OUTAGE, is_forwarded=True), "cache database"),
    (replace(OUTAGE, serve_stale=False), "peers"),
    # A table is locked.
    (LOCKED, "cache database peers"),
    (replace(LOCKED, cache_lag=8), "cache database peers"),
    (replace(LOCKED, database_lag=30), "peers cache database"),
]


def _freshness(lag: float | None) -> Freshness | None:
    return None if lag is None else Freshness(NOW - lag, LagSource.WAL)


def _backend(role: BackendRole, lag: float | None = None, lsn: int = LSN) -> BackendStatus:
    return BackendStatus(
        address=role.value,
        role=role,
        state=BackendState.SERVING,
        eligibility=Eligibility.ELIGIBLE,
        lag=lag,
        lsn=lsn,
    )


def _conditions(scenario: Scenario) -> SourceConditions:
    problem = None if scenario.has_database else Problem(ProblemCode.DATABASE_UNREACHABLE, "down")
    database = DatabaseReport(problem=problem, lsn=LSN, freshness=_freshness(scenario.database_lag))
    cache = None
    if scenario.has_cache:
        cache = CacheStatus(
            state=CacheState.AVAILABLE,
            freshness=_freshness(scenario.cache_lag),
            is_in_sync=scenario.is_in_sync,
            is_blocked=scenario.is_blocked,
        )
    backends = []
    if scenario.has_primary:
        backends.append(_backend(BackendRole.PRIMARY))
    if scenario.peer_lag is not None:
        backends.append(_backend(BackendRole.REPLICA, scenario.peer_lag, scenario.peer_lsn))
    report = NodeReport(
        database=database,
        cache=cache,
        backends=backends,
        max_lag=MAX_LAG_SECONDS,
        serve_stale=scenario.serve_stale,
    )
    node = evaluate(report, NOW)
    return SourceConditions(node, cache, database.freshness, lambda: backends, NOW)


@pytest.mark.parametrize(("scenario", "expected"), CASES)
def test_source_order(scenario: Scenario, expected: str) -> None:
    rpc = RPCS[scenario.rpc]
    conditions = _conditions(scenario)
    sources = order_sources(rpc, scenario.headers, conditions, is_forwarded=scenario.is_forwarded)
    assert sources == expected.split()


def test_only_a_polled_peer_with_a_database_is_confirmed_fresh() -> None:
    def is_confirmed(peer: BackendStatus) -> bool:
        return replace(_conditions(OUTAGE), get_peers=lambda: [peer]).has_confirmed_fresh_peer

    primary = _backend(BackendRole.PRIMARY)
    assert is_confirmed(primary)
    assert not is_confirmed(replace(primary, lsn=None))
    assert not is_confirmed(replace(primary, has_database=False))
    assert not is_confirmed(replace(primary, eligibility=Eligibility.TOO_OLD))
