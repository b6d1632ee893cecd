"""Which members of a cluster are backends, and when a client learns of changes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest

from proxy.gossip.discovery import MembershipDiscovery, find_backends
from proxy.gossip.view import ROLE, ClusterView, MemberStatus, MemberView
from proxy.routing.backends import BackendRole, DiscoveredBackend
from tests.gossip.support import cluster_view, member_view

METASTORE = member_view(
    "metastore-1", "metastore", {"availability_zone": "a"}, host="10.0.0.5", generation=7
)
REPLICA = member_view("replica-1", "metastore_read_replica", host="10.0.0.6", generation=8)
ROUTER = member_view("router-1", "metastore", {ROLE: "metastore_router"}, host="10.0.0.7")
ME = member_view("me", "metastore_read_replica", host="10.0.0.8", is_self=True)

PRIMARY_BACKEND = DiscoveredBackend(BackendRole.PRIMARY, node_id="metastore-1", zone="a")
REPLICA_BACKEND = DiscoveredBackend(BackendRole.REPLICA, node_id="replica-1")


class Views:
    """A source of views that a test controls."""

    def __init__(self, *members: MemberView) -> None:
        self.members = members
        self.listeners: list[Callable[[ClusterView], None]] = []

    def subscribe(self, listener: Callable[[ClusterView], None]) -> None:
        self.listeners.append(listener)
        listener(cluster_view(*self.members))

    def show(self, *members: MemberView) -> None:
        for listener in self.listeners:
            listener(cluster_view(*members))


def test_primaries_and_replicas_are_backends() -> None:
    assert find_backends(cluster_view(METASTORE, REPLICA, ROUTER, ME)) == {
        "10.0.0.5:7281": PRIMARY_BACKEND,
        "10.0.0.6:7281": REPLICA_BACKEND,
    }


@pytest.mark.parametrize(
    "member",
    [
        ROUTER,
        ME,
        *(replace(REPLICA, status=each) for each in MemberStatus if each is not MemberStatus.READY),
        member_view("node-1", "searcher,indexer,control-plane,janitor"),
    ],
)
def test_members_that_cannot_serve_are_no_backends(member: MemberView) -> None:
    assert find_backends(cluster_view(member)) == {}


def test_of_two_members_with_one_address_the_later_start_counts() -> None:
    later = member_view("a-later-pod", "metastore", host="10.0.0.6", generation=9)
    found = find_backends(cluster_view(later, REPLICA))
    assert found["10.0.0.6:7281"].node_id == "a-later-pod"
    # Whatever others claim, the node itself is at its own address.
    me = member_view("me", "metastore", host="10.0.0.6", is_self=True)
    assert find_backends(cluster_view(me, REPLICA, later, METASTORE)) == {
        "10.0.0.5:7281": PRIMARY_BACKEND
    }


async def test_a_client_learns_of_changes_until_it_closes_the_source() -> None:
    calls: list[Mapping[str, DiscoveredBackend]] = []
    views = Views(METASTORE)
    source = MembershipDiscovery(views)
    await source.open(calls.append)
    await source.open(calls.append)
    views.show(METASTORE, ROUTER)
    views.show(METASTORE, ROUTER, REPLICA)
    assert calls == [
        {"10.0.0.5:7281": PRIMARY_BACKEND},
        {"10.0.0.5:7281": PRIMARY_BACKEND, "10.0.0.6:7281": REPLICA_BACKEND},
    ]
    await source.close()
    views.show()
    assert len(calls) == 2


async def test_a_node_that_is_cut_off_keeps_its_backends() -> None:
    calls: list[Mapping[str, DiscoveredBackend]] = []
    views = Views(ME, METASTORE, REPLICA)
    await MembershipDiscovery(views).open(calls.append)
    dead = [replace(member, status=MemberStatus.DEAD) for member in (METASTORE, REPLICA)]
    views.show(ME, METASTORE, dead[1])
    assert calls[-1] == {"10.0.0.5:7281": PRIMARY_BACKEND}
    views.show(ME, *dead)
    views.show(ME)
    assert len(calls) == 2
    # Another member is alive again: what this node sees counts.
    views.show(ME, ROUTER)
    assert calls[-1] == {}
