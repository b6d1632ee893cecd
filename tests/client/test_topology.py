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


def test_identity_and_heartbeat_outlive_the_primaries() -> None:
    topology = update_topology(Topology(), [PRIMARY])
    restarted = replace(PRIMARY, identity="", timeline=0, has_heartbeat=False)
    for backends in ([replace(PRIMARY, state=BackendState.DOWN)], [restarted], []):
        database = update_topology(topology, backends).primary_database
        assert database == PrimaryDatabase("ours", has_heartbeat=True)


def test_working_primary_without_a_heartbeat_ends_the_expectation() -> None:
    topology = update_topology(Topology(), [PRIMARY])
    successor = replace(PRIMARY, has_database=True, has_heartbeat=False)
    assert not update_topology(topology, [successor]).primary_database.has_heartbeat


def test_replicas_are_still_expected_after_the_last_one_is_removed() -> None:
    topology = update_topology(Topology(), [REPLICA])
    assert update_topology(topology, []) == Topology(expects_replicas=True)
