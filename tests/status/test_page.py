"""What a node shows of itself and of others, and how that changes with time."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from msgspec.structs import replace

from proxy import __version__
from proxy.errors import Code
from proxy.gossip import MemberStatus, MemberView
from proxy.roles import Role
from proxy.routing.backends import BackendRole
from proxy.routing.readiness import Readiness
from proxy.rpcs import RPCS
from proxy.status.model import (
    Finding,
    Status,
    decode_findings,
    encode_findings,
    render_text,
)
from proxy.status.page import MAX_NODES, SAMPLES
from tests.status.status_source import Source, backend, find, member

LIST_SPLITS = RPCS["ListSplits"]


def test_the_text_says_it_all_also_after_its_journey_as_json() -> None:
    source = Source(max_lag=10.0)
    source.route(backend("primary-1"), backend("replica-1", lag=0.3), backend("replica-2", "down"))
    sent = msgspec.json.encode(source.record(5))
    lines = render_text(msgspec.json.decode(sent, type=Status)).splitlines()
    assert lines[:3] == [
        f"me (metastore_router {__version__}) of cluster cluster-a, up 2 h 1 min, at 08:00:05 UTC",
        "Reads go to replica-1; writes go to primary-1.",
        "WARNING: replica-2 does not answer (for 0 s)",
    ]
    assert lines[3].startswith("  -> see whether its process runs")
    assert {
        "  replica-1  replica  takes reads   0.3 s    0.0      replica-1:1",
        "  replica-2  replica  down          unknown  0.0      replica-2:1",
        "* me         router   ready         -        -        -",
        "fallbacks in flight: 0 of 32; bound of the lag: 10 s",
    } <= set(lines)


def test_lags_and_calls_are_shown_with_their_last_three_minutes() -> None:
    source = Source(max_lag=10.0)
    for reason, lag in (("eligible", 0.3014), ("unknown_lag", None), ("too_old", 12.0)):
        source.route(backend("primary-1"), backend("replica-1", reason, lag=lag))
        for code in 5 * [Code.OK, Code.NOT_FOUND, Code.UNAVAILABLE]:
            source.metrics.routing.attempt_finished(
                LIST_SPLITS, "replica-1:1", BackendRole.REPLICA, route="replica", code=code
            )
        status = source.record(5)
    replica, (by_replica, *others) = find(status, "replica-1"), status.routes
    assert (replica.lag, replica.state, replica.since) == (12.0, "too old", source.now)
    assert (by_replica.calls_per_second, by_replica.failed_per_second) == (3.0, 1.0)
    assert [one.calls_per_second for one in others] == [0.0, 0.0, 0.0]
    assert replica.calls_per_second == 3.0
    # The status is that of now, the curves are those of the samples before.
    status = source.record()
    assert find(status, "replica-1").lag_history == [0.301, None, 12.0]
    assert status.routes[0].history == [3.0, 3.0]
    assert len(find(source.record(300), "replica-1").lag_history) == SAMPLES


def test_a_node_with_a_database_shows_its_own_calls_and_lag() -> None:
    source = Source(Role.READ_REPLICA, max_lag=2.0)
    source.lag = 0.25
    assert source.record(20).findings == []
    source.metrics.request_started(LIST_SPLITS)
    source.metrics.request_finished(LIST_SPLITS, Code.OK, 0.1)
    source.lag = 4.0
    status = source.record(4)
    assert (status.routes[-1].route, status.routes[-1].calls_per_second) == ("served", 0.25)
    (finding,) = source.record(20).findings
    assert (find(status, "me").lag, finding.text) == (4.0, "me is 4 s behind; 2 s are allowed")
    # The state holds, and does not begin anew.
    assert source.record(30).findings[0].since == finding.since


def test_a_member_that_is_a_backend_is_one_node() -> None:
    source = Source()
    source.show(
        member("me", Role.ROUTER, is_self=True),
        member("replica-1", Role.READ_REPLICA, lag=1),
        member("replica-2", Role.READ_REPLICA, lag=1),
    )
    source.route(backend("primary-1"), backend("replica-1", lag=0.2))
    status = source.record()
    assert [node.name for node in status.nodes] == ["primary-1", "replica-1", "replica-2", "me"]
    joined, gossip_only = find(status, "replica-1"), find(status, "replica-2")
    # The client measures the lag, gossip knows it in steps.
    assert (joined.lag, joined.lag_is_coarse, joined.version) == (0.2, False, "0.1.0")
    assert (gossip_only.lag, gossip_only.lag_is_coarse) == (1.0, True)


@pytest.mark.parametrize(
    ("status", "state"),
    [
        (MemberStatus.LEFT, "stopped"),
        # Gossip notices the silence some seconds later.
        (MemberStatus.NOT_READY, "stopped"),
        (MemberStatus.READY, "down"),
    ],
)
def test_a_replica_that_was_stopped_in_order_is_no_problem(
    status: MemberStatus, state: str
) -> None:
    source = Source()
    source.show(member("replica-2", Role.READ_REPLICA, status))
    source.route(backend("primary-1"), backend("replica-1"), backend("replica-2", "down"))
    shown = source.record(60)
    assert find(shown, "replica-2").state == state
    assert [one.text for one in shown.findings] == (
        ["replica-2 does not answer"] if state == "down" else []
    )


def test_only_so_much_is_shown_and_published() -> None:
    source = Source()
    searchers = (
        MemberView(f"searcher-{number}", 1, "10.0.0.1:7280", MemberStatus.READY, 0.0, {})
        for number in range(MAX_NODES + 20)
    )
    source.show(member("me", Role.ROUTER, is_self=True), *searchers)
    source.route(backend("primary-1"))
    status = source.record()
    assert (len(status.nodes), status.nodes_left_out) == (MAX_NODES, 22)
    assert status.nodes[0].name == "primary-1"
    many = tuple(Finding(str(number), "warning", "ä" * 500) for number in range(20))
    assert decode_findings(encode_findings(many)) == many[:3]
    assert decode_findings("malformed") == decode_findings(encode_findings([])) == ()


def test_texts_of_others_have_no_secrets_and_no_control_characters() -> None:
    source = Source()
    source.config = replace(source.config, secrets=("hunter2",))
    source.readiness = Readiness(conditions={"backend_serves": "no login with hunter2"})
    source.membership.warnings = ("something about hunter2",)
    source.route(backend("primary-1", "down", problem="hunter2\x1b[2J" + "x" * 5000))
    document = msgspec.json.encode(source.record()).decode()
    assert "hunter2" not in document
    assert "\\u001b" not in document
    assert document.count("***redacted***") >= 3
    assert len(document) < 10_000


async def test_a_defect_does_not_end_the_recording(caplog: pytest.LogCaptureFixture) -> None:
    source = Source()
    source.readiness = None  # type: ignore[assignment]
    running = asyncio.create_task(source.page.run())
    await asyncio.sleep(0.05)
    assert not running.done()
    running.cancel()
    assert "cannot record the status" in caplog.text
