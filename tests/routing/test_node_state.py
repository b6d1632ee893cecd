"""Evaluation of a node's state from its components' reports."""

from __future__ import annotations

from dataclasses import replace

import pytest

from proxy.problems import Problem, ProblemCode
from proxy.routing.cache_status import CacheStatus
from proxy.routing.database_report import DatabaseReport
from proxy.routing.node_state import NodeReport, evaluate, served_freshness
from tests.status.support import NOW, UNREACHABLE, aged, available_cache, backend

PRIMARY = backend("primary")
REPLICA = backend("replica")
DOWN = backend("replica", "down")
CACHE_ONLY_PEER = backend("replica", "too_old", has_database=False)

FRESH = DatabaseReport(freshness=aged(1))
LAGGING = DatabaseReport(freshness=aged(30))
STARTING = DatabaseReport(problem=Problem(ProblemCode.STARTING))
NO_SCHEMA = DatabaseReport(problem=Problem(ProblemCode.SCHEMA_INCOMPLETE))

STALE_NODE = NodeReport(database=LAGGING, max_lag=10.0, backends=[DOWN])
OUTAGE = NodeReport(database=UNREACHABLE, max_lag=10.0)
STALE_CACHE = replace(OUTAGE, cache=available_cache(aged(30)), backends=[DOWN])

# The report, the flags that must be set, and the problem codes.
CASES = {
    "healthy": (NodeReport(database=FRESH), "ready database", ""),
    "draining": (NodeReport(database=FRESH, is_draining=True), "database", "draining"),
    "outage": (OUTAGE, "", "database_unreachable"),
    "no schema": (NodeReport(database=NO_SCHEMA), "", "schema_incomplete"),
    "lag without a limit": (NodeReport(database=LAGGING), "ready database", ""),
    "unknown lag": (NodeReport(database=DatabaseReport(), max_lag=10.0), "", "lag_unknown"),
    "stale as a last resort": (STALE_NODE, "ready database stale", "data_stale"),
    "stale without forwarding": (replace(STALE_NODE, backends=None), "", "data_stale"),
    "stale is disabled": (replace(STALE_NODE, serve_stale=False), "", "data_stale"),
    "stale during discovery": (
        replace(STALE_NODE, backends=[REPLICA], is_discovering=True),
        "",
        "data_stale",
    ),
    "healthy with a primary": (
        NodeReport(database=FRESH, backends=[PRIMARY]),
        "ready database forwards primary",
        "",
    ),
    "peer has a database": (
        replace(OUTAGE, backends=[CACHE_ONLY_PEER, REPLICA]),
        "ready forwards",
        "database_unreachable",
    ),
    "peer has only a cache": (
        replace(OUTAGE, cache=CacheStatus(), backends=[CACHE_ONLY_PEER]),
        "forwards",
        "database_unreachable",
    ),
    "peer primary has just lost its database": (
        replace(OUTAGE, backends=[backend("primary", has_database=False)]),
        "forwards primary",
        "database_unreachable",
    ),
    "peer only forwards": (
        replace(OUTAGE, backends=[backend("replica", "not_serving")]),
        "",
        "database_unreachable",
    ),
    "peer is down": (replace(OUTAGE, backends=[DOWN]), "", "database_unreachable"),
    "discovery has found only a replica": (
        replace(OUTAGE, backends=[REPLICA], is_discovering=True),
        "",
        "database_unreachable",
    ),
    "discovery has found a primary": (
        replace(OUTAGE, backends=[REPLICA, PRIMARY], is_discovering=True),
        "ready forwards primary",
        "database_unreachable",
    ),
    "cache and database": (
        NodeReport(database=FRESH, cache=available_cache(aged(1))),
        "ready database",
        "",
    ),
    "fresh cache": (
        replace(OUTAGE, cache=available_cache(aged(1))),
        "ready cache",
        "database_unreachable",
    ),
    "cache of unknown age without a limit": (
        replace(OUTAGE, cache=available_cache(None), max_lag=None),
        "ready cache",
        "database_unreachable",
    ),
    "stale cache": (STALE_CACHE, "ready cache stale", "database_unreachable data_stale"),
    "stale cache without forwarding": (
        replace(STALE_CACHE, backends=None),
        "",
        "database_unreachable",
    ),
    "stale cache on a standalone node": (
        replace(STALE_CACHE, backends=None, is_standalone=True),
        "ready cache stale",
        "database_unreachable data_stale",
    ),
    "fresh cache after one failed probe": (
        NodeReport(database=DatabaseReport(), cache=available_cache(aged(1)), max_lag=10.0),
        "ready cache",
        "lag_unknown",
    ),
    "table lock before the first load": (
        NodeReport(database=FRESH, cache=CacheStatus(is_blocked=True), backends=[PRIMARY]),
        "database forwards primary",
        "lock_wait",
    ),
    "restart during an outage": (
        replace(STALE_CACHE, is_discovering=True),
        "ready cache stale",
        "database_unreachable data_stale",
    ),
    "normal restart": (
        replace(STALE_CACHE, database=STARTING, is_discovering=True),
        "",
        "starting",
    ),
    "first connection hangs": (
        replace(STALE_CACHE, database=STARTING),
        "ready cache stale",
        "starting data_stale",
    ),
    "router": (NodeReport(backends=[PRIMARY, DOWN]), "ready forwards primary", ""),
    "router to a cache": (NodeReport(backends=[CACHE_ONLY_PEER]), "ready forwards", ""),
    "router to a primary in recovery": (
        NodeReport(backends=[backend("primary", "standby")]),
        "ready forwards",
        "",
    ),
    "router with all backends down": (NodeReport(backends=[DOWN]), "", "no_backend"),
    "router without backends": (NodeReport(backends=[]), "", "no_backend"),
}


@pytest.mark.parametrize(("report", "expected_flags", "codes"), CASES.values(), ids=CASES)
def test_evaluate(report: NodeReport, expected_flags: str, codes: str) -> None:
    state = evaluate(report, NOW)
    flags = {
        "ready": state.is_ready,
        "database": state.has_database,
        "cache": state.is_cache_only,
        "forwards": state.can_forward,
        "primary": state.has_primary,
        "stale": state.is_stale,
    }
    assert [name for name, is_set in flags.items() if is_set] == expected_flags.split()
    assert [problem.code for problem in state.problems] == codes.split()


@pytest.mark.parametrize(
    ("report", "detail"),
    [
        (STALE_NODE, "data is 30.0 s old and `proxy.max_lag` is 10 s"),
        (NodeReport(backends=[DOWN]), "no backend is serving: replica:1 down"),
        (NodeReport(backends=[]), "no backend is serving: none has been discovered"),
    ],
)
def test_problem_details(report: NodeReport, detail: str) -> None:
    assert [problem.detail for problem in evaluate(report, NOW).problems] == [detail]


@pytest.mark.parametrize(
    ("database", "cache", "lag"),
    [
        (FRESH, CacheStatus(), 1),
        (FRESH, available_cache(aged(2), is_in_sync=True), 2),
        (FRESH, available_cache(aged(40)), 1),
        (FRESH, available_cache(aged(40), is_blocked=True), 40),
        (UNREACHABLE, available_cache(aged(40)), 40),
    ],
    ids=["loading", "in sync", "out of sync", "tables locked", "outage"],
)
def test_freshness_is_that_of_the_serving_source(
    database: DatabaseReport, cache: CacheStatus, lag: float
) -> None:
    assert served_freshness(database, cache) == aged(lag)
