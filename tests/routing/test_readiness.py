"""Whether a node serves, and why not, for what its parts report."""

from __future__ import annotations

from typing import Any

import pytest

from proxy.routing.backends import BackendRole, BackendState, BackendStatus
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.readiness import DatabaseReport, NodeReport, judge

NOW = 1000.0


def backend(role: str, state: BackendState, reason: str) -> BackendStatus:
    return BackendStatus(f"{role}:7281", BackendRole(role), state, reason)


PRIMARY = backend("primary", BackendState.SERVING, "eligible")
UNPROMOTED = backend("primary", BackendState.SERVING, "standby")
REPLICA = backend("replica", BackendState.SERVING, "eligible")
DOWN = backend("replica", BackendState.DOWN, "down")
YOUNG, OLD = (Freshness(NOW - lag, LagSource.HEARTBEAT) for lag in (1.0, 30.0))
SERVING = DatabaseReport(freshness=YOUNG)
LAGGING = DatabaseReport(freshness=OLD)
AWAY = DatabaseReport(problem="refused", schema_problem="not checked", freshness=None)
EMPTY = DatabaseReport(schema_problem="never created")

# What the parts report; what the node is; its problems.
CASES: list[tuple[dict[str, Any], str, list[str]]] = [
    # A node with a database, on its own
    ({"database": SERVING}, "ready itself", []),
    ({"database": SERVING, "is_draining": True}, "", ["the node is shutting down"]),
    # The cause is said, and not what follows from it.
    ({"database": AWAY}, "", ["refused"]),
    ({"database": EMPTY}, "", ["never created"]),
    ({"database": LAGGING}, "ready itself", []),
    (
        {"database": LAGGING, "max_lag": 10.0},
        "",
        ["its data is 30.0 s old, and `proxy.max_lag` allows 10 s"],
    ),
    (
        {"database": DatabaseReport(), "max_lag": 10.0},
        "",
        ["its data is of unknown age, and `proxy.max_lag` allows 10 s"],
    ),
    # One that forwards
    ({"database": SERVING, "backends": [PRIMARY]}, "ready itself forwards primary", []),
    ({"database": AWAY, "backends": [REPLICA]}, "ready forwards", ["refused"]),
    ({"database": AWAY, "backends": [DOWN]}, "", ["refused"]),
    ({"database": LAGGING, "max_lag": 10.0, "backends": [DOWN]}, "ready itself stale", []),
    (
        {"database": LAGGING, "max_lag": 10.0, "backends": [DOWN], "serve_stale": False},
        "",
        ["its data is 30.0 s old, and `proxy.max_lag` allows 10 s"],
    ),
    # It has just started: replicas that it knows may be as old, and a primary may be found yet.
    ({"database": AWAY, "backends": [REPLICA], "is_searching": True}, "", ["refused"]),
    (
        {"database": AWAY, "backends": [REPLICA, PRIMARY], "is_searching": True},
        "ready forwards primary",
        ["refused"],
    ),
    (
        {"database": LAGGING, "max_lag": 10.0, "backends": [REPLICA], "is_searching": True},
        "",
        ["its data is 30.0 s old, and `proxy.max_lag` allows 10 s"],
    ),
    # One with a local copy
    ({"database": SERVING, "local_copy": YOUNG}, "ready itself", []),
    ({"database": AWAY, "local_copy": YOUNG, "max_lag": 10.0}, "ready copy", ["refused"]),
    ({"database": AWAY, "local_copy": OLD, "max_lag": 10.0}, "", ["refused"]),
    (
        {"database": AWAY, "local_copy": OLD, "max_lag": 10.0, "backends": [DOWN]},
        "ready copy stale",
        ["refused"],
    ),
    ({"database": AWAY, "local_copy": None}, "ready copy", ["refused"]),
    # A router
    ({"backends": [PRIMARY, DOWN]}, "ready itself forwards primary", []),
    ({"backends": [UNPROMOTED]}, "ready itself forwards", []),
    ({"backends": [DOWN]}, "", ["no backend serves: replica:7281 down"]),
    ({"backends": []}, "", ["no backend serves: none is known"]),
]


@pytest.mark.parametrize(("report", "expected", "problems"), CASES)
def test_readiness(report: dict[str, Any], expected: str, problems: list[str]) -> None:
    found = judge(NodeReport(**report, has_copy="local_copy" in report), NOW)
    facts = {
        "ready": found.is_ready,
        "itself": found.serves_itself,
        "copy": found.serves_copy,
        "forwards": found.can_forward,
        "primary": found.has_primary,
        "stale": bool(found.why_stale),
    }
    assert " ".join(name for name, holds in facts.items() if holds) == expected
    assert list(found.problems.values()) == problems
