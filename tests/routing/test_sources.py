"""Who answers a call at the node of a replica, for what the parts of the node report."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.routing.readiness import NodeReport, judge
from proxy.routing.sources import CopyReport, order_sources
from proxy.rpcs import RPCS
from tests.routing.test_readiness import AWAY, LAGGING, NOW, OLD, PRIMARY, REPLICA, SERVING, YOUNG

USUAL: dict[str, Any] = {
    "rpc": "ListSplits",
    "headers": {},
    "database": SERVING,
    "copy": YOUNG,
    "backends": [PRIMARY],
    "is_following": True,
    "is_forwarded": False,
    "serve_stale": True,
}
OUTAGE = {"database": AWAY, "copy": OLD, "is_following": False}

# What differs from the usual; the sources.
CASES: list[tuple[dict[str, Any], str]] = [
    ({}, "copy database other_nodes"),
    ({"backends": []}, "copy database"),
    ({"is_forwarded": True}, "copy database"),
    ({"is_following": False}, "database other_nodes copy"),
    ({"copy": OLD}, "database other_nodes stale_copy"),
    ({"copy": None}, "database other_nodes"),
    ({"copy": None, "rpc": "CreateIndex"}, "database"),
    ({"copy": None, "rpc": "ListShards"}, "other_nodes"),
    ({"copy": None, "rpc": "ListShards", "backends": [REPLICA]}, "database other_nodes"),
    # The caller asks for more than the copy has.
    ({"headers": {"max_lag": 0.0}}, "database other_nodes"),
    ({"headers": {"min_lsn": 1}}, "database other_nodes"),
    ({"headers": {"want_lsn": True}}, "database other_nodes"),
    ({"headers": {"consistency": Consistency.PRIMARY}}, "database other_nodes"),
    # The standby lags.
    ({"database": LAGGING, "copy": OLD}, "other_nodes database stale_copy"),
    ({"database": LAGGING, "copy": OLD, "headers": {"max_lag": 5.0}}, "other_nodes"),
    # The database is away.
    (OUTAGE | {"copy": YOUNG}, "copy other_nodes"),
    (OUTAGE, "other_nodes stale_copy"),
    (OUTAGE | {"backends": [replace(REPLICA, lag=1.0)]}, "other_nodes stale_copy"),
    (OUTAGE | {"backends": [replace(REPLICA, lag=29.0)]}, "stale_copy other_nodes"),
    (OUTAGE | {"backends": []}, "stale_copy database"),
    (OUTAGE | {"is_forwarded": True}, "stale_copy database"),
    (OUTAGE | {"serve_stale": False}, "other_nodes"),
]


@pytest.mark.parametrize(("changes", "expected"), CASES)
def test_sources(changes: dict[str, Any], expected: str) -> None:
    case = USUAL | changes
    settings, copy = {"max_lag": 10.0, "serve_stale": case["serve_stale"]}, case["copy"]
    parts = {name: case[name] for name in ("database", "backends")}
    report = NodeReport(local_copy=copy, has_copy=bool(copy), **parts, **settings)
    sources = order_sources(
        RPCS[case["rpc"]],
        RequestHeaders(**case["headers"]),
        judge(report, NOW),
        copy and CopyReport(copy.lag(NOW), case["is_following"], **settings),
        is_forwarded=case["is_forwarded"],
    )
    assert " ".join(source.name.lower() for source in sources) == expected
