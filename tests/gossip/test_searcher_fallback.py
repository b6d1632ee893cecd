"""When `metastore` nodes stand in for the nodes of replicas, and as what others see them."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from proxy.gossip import MemberStatus
from proxy.gossip.searcher_fallback import HOLD, UNKNOWN_HOLD, SearcherFallback
from proxy.gossip.view import ClusterView
from proxy.roles import Role
from tests.gossip.support import cluster_view, get, member_view
from tests.gossip.test_membership import members
from tests.support.waiting import until

READY, NOT_READY = MemberStatus.READY, MemberStatus.NOT_READY
PRIMARY = member_view("metastore-1", "metastore", is_self=True)


def cluster(status: MemberStatus | None, since: float = 0.0) -> ClusterView:
    """Return a cluster whose only node for a replica has a status; None is without such a node."""
    if status is None:
        return cluster_view(PRIMARY)
    one = member_view("replica-1", "metastore_read_replica", status=status)
    return cluster_view(PRIMARY, replace(one, since=since))


# The status of the only replica's node by time, and when searchers begin to read from the primary,
# and cease to. Times are in seconds since the start of the `metastore` node.
CASES: dict[str, tuple[dict[float, MemberStatus | None], list[float]]] = {
    "there is none": ({0: None}, [HOLD]),
    "it is there": ({0: READY}, []),
    "it stops": ({0: READY, 20: NOT_READY}, [20 + HOLD]),
    "it crashes": ({0: READY, 20: MemberStatus.DEAD}, [20 + HOLD]),
    "it restarts in time": ({0: READY, 20: NOT_READY, 21.5: READY}, []),
    "it comes back": ({0: READY, 20: NOT_READY, 30: READY}, [20 + HOLD, 30 + HOLD]),
    "it comes back for a second": (
        {0: READY, 20: NOT_READY, 30: READY, 31: NOT_READY},
        [20 + HOLD],
    ),
    "others remember one": ({0: MemberStatus.UNKNOWN}, [UNKNOWN_HOLD]),
}


@pytest.mark.parametrize("name", CASES)
def test_searchers_read_from_the_primary_while_no_replica_is_ready(name: str) -> None:
    statuses, changes = CASES[name]
    searcher_fallback, found = SearcherFallback(0.0), []
    view = cluster(None)
    for now in (half / 2 for half in range(100)):
        if now in statuses:
            view = cluster(statuses[now], now)
        before = bool(searcher_fallback.reason)
        wait = searcher_fallback.update(view, now, is_ready=True)
        if bool(searcher_fallback.reason) != before:
            found.append(now)
        # When nothing else happens, it has to be asked again exactly when that changes.
        next_event = min((at for at in statuses if at > now), default=math.inf)
        assert wait is None or now + wait >= next_event or now + wait in changes
    assert found == changes


def test_a_node_that_is_not_ready_stands_in_for_nobody() -> None:
    searcher_fallback = SearcherFallback(0.0)
    assert searcher_fallback.update(cluster(NOT_READY), 50.0, is_ready=False) is None
    assert searcher_fallback.reason == ""
    searcher_fallback.update(cluster(NOT_READY), 50.0, is_ready=True)
    assert searcher_fallback.reason == "replica-1 is not ready"


async def test_others_see_one_more_member_that_they_can_read() -> None:
    """Quickwit's nodes by its first keys, and earlier versions of this project by its role."""
    async with members(Role.METASTORE, Role.READ_REPLICA) as [primary, other]:
        primary.publish(True, None)
        await until(
            lambda: (
                other.view
                and other.view.fallback_members
                and other.view.fallback_members[0].is_ready
            )
        )
        assert other.view is not None
        (searcher_fallback,) = other.view.fallback_members
        node = get(other.view, "node-0")
        assert searcher_fallback.node_id == "node-0-reads"
        assert (searcher_fallback.generation, searcher_fallback.gossip_address) == (
            node.generation,
            node.gossip_address,
        )
        assert searcher_fallback.keys.items() >= {
            ("enabled_services", "metastore_read_replica"),
            ("grpc_advertise_addr", "127.0.0.1:10000"),
            ("standalone_compactors", "false"),
        }
        assert other.view.counts()["live"] == 2
