"""Where calls go and what is wrong, in words, for each way in which something can be."""

from __future__ import annotations

from typing import Any, NamedTuple

import pytest

from proxy.gossip import MemberStatus, MemberView
from proxy.roles import Role
from proxy.routing.backends import BackendStatus
from proxy.routing.readiness import Readiness
from proxy.status.diagnostics import RESTARTING, SETTLING
from proxy.status.model import Status, decode_findings, format_duration
from tests.status.status_source import Source, backend, member

PRIMARY = backend("primary-1")
FRESH = backend("replica-1", lag=0.2)
OLD = backend("replica-2", "too_old", lag=14.2)
DOWN = backend("replica-2", "down")
PRIMARY_DOWN = backend("primary-1", "down", problem="connection refused")
NO_PRIMARY = "error: writes fail: primary primary-1 does not answer (connection refused)"
NEVER = ", and has never served from its own database"
WELL = "reads go to replica-1; writes go to primary-1"


def said(status: Status) -> list[str]:
    return [f"{finding.severity}: {finding.text}" for finding in status.findings]


class Case(NamedTuple):
    """What a router's backends are like, and what it says of that."""

    backends: tuple[BackendStatus, ...]
    summary: str
    findings: list[str]
    max_lag: float | None = 10.0


@pytest.mark.parametrize(
    "case",
    [
        Case((PRIMARY, FRESH), WELL, []),
        Case((PRIMARY, FRESH, OLD), WELL, ["warning: replica-2 is 14 s behind; 10 s are allowed"]),
        Case(
            (PRIMARY, FRESH, backend("replica-2", lag=130.0)),
            "reads go to replica-1 and replica-2; writes go to primary-1",
            ["warning: replica-2 is 2 min 10 s behind, and gets reads because no bound is set"],
            max_lag=None,
        ),
        Case(
            (PRIMARY, DOWN),
            "all reads go to the primary; writes go to primary-1",
            ["warning: no replica takes reads", "warning: replica-2 does not answer"],
        ),
        Case(
            (PRIMARY,),
            "all reads go to the primary; writes go to primary-1",
            ["warning: no replica is known"],
        ),
        Case((PRIMARY_DOWN, FRESH), "writes fail; reads go to replica-1", [NO_PRIMARY]),
        Case(
            (PRIMARY_DOWN, OLD), "writes fail; reads get old answers from replica-2", [NO_PRIMARY]
        ),
        Case(
            (backend("primary-1", "standby"), FRESH),
            "writes fail; reads go to replica-1",
            [f"{NO_PRIMARY.partition('does')[0]}has a database in recovery and takes no writes"],
        ),
        Case(
            (PRIMARY, backend("primary-2", "ejected"), FRESH),
            WELL,
            ["warning: primary-2 failed too many calls and gets none for a while"],
        ),
        Case(
            (PRIMARY_DOWN, DOWN),
            "reads and writes fail",
            [NO_PRIMARY, "warning: replica-2 does not answer"],
        ),
        Case((), "reads and writes fail", ["error: writes fail: no primary is known"]),
    ],
    ids=lambda case: " ".join(f"{one.node_id}:{one.reason}" for one in case.backends) or "nobody",
)
def test_a_router_says_where_calls_go_and_what_is_wrong(case: Case) -> None:
    source = Source(max_lag=case.max_lag)
    source.route(*case.backends)
    status = source.record(3)
    assert (status.summary, said(status)) == (case.summary, case.findings)
    assert all(finding.advice for finding in status.findings)
    assert len({finding.id for finding in status.findings}) == len(status.findings)


def test_a_primary_that_restarts_in_order_is_no_error_for_a_minute() -> None:
    source = Source()
    source.route(PRIMARY, FRESH)
    source.record(5)
    source.show(member("primary-1", Role.METASTORE, MemberStatus.NOT_READY))
    source.route(backend("primary-1", "not_serving"), FRESH)
    assert source.record(int(SETTLING)).findings[0].severity == "warning"
    source.show(member("primary-1", Role.METASTORE, MemberStatus.LEFT))
    source.route(backend("primary-1", "down"), FRESH)
    assert said(source.record(int(RESTARTING) - 5)) == [
        "warning: writes fail: primary primary-1 was stopped"
    ]
    assert source.record(10).findings[0].severity == "error"


@pytest.mark.parametrize(
    ("role", "readiness", "has_worked", "summary", "finding"),
    [
        (Role.METASTORE, {}, True, "this node serves nothing now", "error: me is not ready"),
        (Role.READ_REPLICA, {}, True, "this node serves nothing now", "warning: me is not ready"),
        (
            Role.READ_REPLICA,
            {"can_forward": True},
            True,
            "this node cannot serve reads itself; reads go to replica-1",
            "warning: me forwards what it cannot serve itself",
        ),
        (
            Role.READ_REPLICA,
            {"can_forward": True},
            False,
            "this node cannot serve reads itself; reads go to replica-1",
            f"error: me forwards what it cannot serve itself{NEVER}",
        ),
        (
            Role.READ_REPLICA,
            {"serves_copy": True},
            True,
            "this node serves searches from its local copy, without a database",
            "warning: me serves searches from its local copy alone",
        ),
    ],
)
def test_a_node_says_why_it_does_not_serve_itself(
    role: Role, readiness: dict[str, Any], has_worked: bool, summary: str, finding: str
) -> None:
    source = Source(role)
    if "can_forward" in readiness:
        source.route(PRIMARY, FRESH)
    if has_worked:
        assert said(source.record()) == []
    broken = {"database_connected": "wrong password", "schema_complete": ""}
    source.readiness = Readiness(conditions=broken, **readiness)
    source.started = source.now
    assert source.record().findings[0].severity == "warning"
    status = source.record(int(SETTLING))
    assert (status.summary, said(status)) == (summary, [f"{finding}: wrong password"])


def test_old_data_does_not_mean_that_a_node_never_served() -> None:
    source = Source(Role.READ_REPLICA)
    source.route(PRIMARY, FRESH)
    source.readiness = Readiness(can_forward=True, why_stale="its data is of unknown age")
    assert said(source.record(20)) == [
        "warning: me forwards what it cannot serve itself: its data is of unknown age"
    ]


@pytest.mark.parametrize("cause", ["read_only", "synchronous_standby"])
def test_what_blocks_all_writes_is_an_error_and_stands_before_its_effects(cause: str) -> None:
    source = Source(Role.METASTORE)
    source.readiness = Readiness(warnings={"heartbeat": "no heartbeat", cause: "no writes"})
    assert said(source.record()) == ["error: me: no writes", "warning: me: no heartbeat"]


def test_other_troubles_of_a_node() -> None:
    source = Source()
    source.route(PRIMARY, FRESH)
    source.client.fallbacks = 32
    source.readiness = Readiness(warnings={"promoted": "its database was promoted"})
    source.record(5)
    source.metrics.routes["replica"].failed += 5
    source.membership.warnings = ("two nodes have the `node_id` `x`: give each its own",)
    duplicate, fallbacks, *others = said(source.record(5))
    assert duplicate == "error: two nodes have the `node_id` `x`: give each its own"
    assert "in place of replicas from me: 32 of 32 are in flight" in fallbacks
    assert others == [
        "warning: me: its database was promoted",
        "warning: calls fail at me: 1.0/s (replica)",
    ]
    source.readiness = Readiness(is_draining=True)
    assert said(source.record()) == ["warning: me is shutting down and takes no new calls"]
    assert source.published[-1] == ""


def test_a_metastore_node_says_what_gossip_knows_of_the_others() -> None:
    source = Source(Role.METASTORE)
    source.show(
        member("me", Role.METASTORE, is_self=True),
        member("replica-1", Role.READ_REPLICA, lag=1),
        member("replica-2", Role.READ_REPLICA, lag=30),
        member("replica-3", Role.READ_REPLICA, MemberStatus.NOT_READY),
        member("replica-4", Role.READ_REPLICA, MemberStatus.LEFT),
        member("replica-5", Role.READ_REPLICA, MemberStatus.DEAD),
        member("replica-6", Role.READ_REPLICA),
        MemberView("searcher-1", 1, "10.0.0.1:7280", MemberStatus.DEAD, 0.0, {}),
    )
    # Members that start or are new need a moment; one that was ready and is silent has crashed.
    assert said(source.record(5)) == ["warning: replica-5 gives no sign of life"]
    status = source.record(30)
    assert status.summary == "this node serves reads and writes from the primary's database"
    assert said(status) == [
        "warning: replica-2 is up to 30 s behind; 10 s are allowed",
        "warning: replica-3 says that it is not ready",
        "warning: replica-5 gives no sign of life",
        "warning: replica-6 does not show how old its data is, which counts as too old",
    ]
    source.membership.fallback_reason = "no replica is ready"
    status = source.record()
    assert status.summary.endswith("; searchers read from it, too, as no replica is ready")
    assert "warning: searchers load the primary" in said(status)


def test_every_page_shows_what_any_node_finds() -> None:
    """What a node says of itself counts more than what others see of it."""
    replica = Source(Role.READ_REPLICA, node_id="replica-1")
    replica.readiness = Readiness(
        conditions={"schema_complete": "no SELECT on `splits`"}, warnings={"a": "it was promoted"}
    )
    replica.record(20)
    router = Source()
    router.route(PRIMARY, backend("replica-2"), backend("replica-1", "not_serving"))
    router.record(20)
    assert [one.id for one in decode_findings(router.published[-1])] == ["node/replica-1/"]
    published = {"metastore_proxy.findings": replica.published[-1]}
    router.show(member("replica-1", Role.READ_REPLICA, keys=published))
    router.route(PRIMARY, backend("replica-2"), backend("replica-1", "not_serving"))
    assert said(router.record()) == [
        f"error: replica-1 is not ready{NEVER}: no SELECT on `splits`",
        "warning: replica-1: it was promoted",
    ]
    # Each node tells only what it finds itself, or nothing would ever end.
    assert "promoted" not in router.published[-1]
    router.show(member("replica-1", Role.READ_REPLICA, MemberStatus.DEAD, keys=published))
    assert "it was promoted" not in str(said(router.record()))


def test_a_cluster_that_only_searches_misses_no_primary() -> None:
    source = Source(Role.READ_REPLICA, search_only=True)
    source.route(backend("replica-2", lag=0.1))
    status = source.record(20)
    assert said(status) == []
    assert status.summary.startswith("this cluster searches only: this node serves reads")


@pytest.mark.parametrize(
    ("role", "text"),
    [
        (Role.METASTORE, "warning: no other member was found"),
        (Role.READ_REPLICA, "error: writes fail: no other member was found"),
        (Role.ROUTER, "error: writes fail: no other member was found"),
    ],
)
def test_a_node_that_finds_no_other_says_why(role: Role, text: str) -> None:
    source = Source(role)
    source.membership.why_alone = "no other member was found"
    assert said(source.record(20)) == [text]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0.0, "0 s"), (0.214, "0.21 s"), (9.46, "9.5 s"), (14.2, "14 s"), (90_000.0, "1 d 1 h")],
)
def test_durations_are_short(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text
