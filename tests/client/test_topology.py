"""Tests for the pure topology update."""

from __future__ import annotations

from dataclasses import replace

from proxy.client.topology import Topology, update_topology
from proxy.routing.backends import Backend, BackendRole, BackendState
from proxy.routing.primary_database import PrimaryDatabase

PRIMARY = Backend(
    "primary",
    BackendRole.PRIMARY,
    state=BackendState.SERVING,
    identity="ours",
    timeline=1,
    has_heartbeat=True,
)
REPLICA = Backend("replica", BackendRole.REPLICA, state=BackendState.SERVING, identity="ours")


def test_unchanged_backends_give_an_equal_topology() -> None:
    topology = update_topology(Topology(), [PRIMARY, REPLICA])
    assert update_topology(topology, [PRIMARY, REPLICA]) == topology


def test_replica_is_reevaluated_when_the_primary_changes() -> None:
    topology = update_topology(Topology(), [replace(PRIMARY, identity="theirs"), REPLICA])
    assert topology.backends["replica"].is_foreign
    topology = update_topology(topology, [PRIMARY, REPLICA])
    assert not topology.backends["replica"].is_foreign


def test_majority_of_primaries_identifies_the_database() -> None:
    stray = replace(PRIMARY, address="stray", identity="theirs", timeline=9)
    promoted = replace(PRIMARY, address="promoted", timeline=2)
    topology = update_topology(Topology(), [stray, PRIMARY, promoted])
    assert topology.primary_database == PrimaryDatabase("ours", 2, has_heartbeat=True)
    assert topology.backends["stray"].is_foreign


def test_identity_outlives_the_primaries_but_the_heartbeat_does_not() -> None:
    topology = update_topology(Topology(), [PRIMARY])
    restarted = replace(PRIMARY, identity="", timeline=0, has_heartbeat=False, has_database=False)
    for backends in ([replace(PRIMARY, state=BackendState.DOWN)], [restarted], []):
        assert update_topology(topology, backends).primary_database == PrimaryDatabase("ours")


def test_stopped_primary_does_not_outvote_the_replacement_of_its_database() -> None:
    topology = update_topology(Topology(), [PRIMARY, REPLICA])
    stopped = replace(PRIMARY, state=BackendState.DOWN, timeline=3)
    successor = replace(PRIMARY, address="successor", identity="new")
    topology = update_topology(topology, [stopped, successor, replace(REPLICA, identity="new")])
    assert topology.primary_database == PrimaryDatabase("new", 1, has_heartbeat=True)
    assert not topology.backends["replica"].is_foreign


def test_identity_is_forgotten_once_only_quickwit_nodes_write() -> None:
    topology = update_topology(Topology(), [PRIMARY])
    quickwit = Backend("quickwit", BackendRole.PRIMARY, state=PRIMARY.state, has_database=True)
    topology = update_topology(topology, [quickwit, replace(REPLICA, identity="upgraded")])
    assert topology.primary_database == PrimaryDatabase()
    assert not topology.backends["replica"].is_foreign


def test_replicas_are_still_expected_after_the_last_one_is_removed() -> None:
    topology = update_topology(Topology(), [REPLICA])
    assert update_topology(topology, []) == Topology(expects_replicas=True)
