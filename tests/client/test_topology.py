"""Tests for the pure topology update."""

from __future__ import annotations

from dataclasses import replace

from proxy.client.topology import Topology, update_topology
from proxy.routing.backends import Backend, BackendRole
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.replication import ReplicationReport


def primary(lsn: int, now: float, identity: str = "ours") -> Backend:
    report = ReplicationReport(now, now, in_recovery=False, lsn=lsn, timeline=1, identity=identity)
    return Backend("primary", BackendRole.PRIMARY, report=report)


def replica(lsn: int, now: float, freshness: Freshness | None = None) -> Backend:
    report = ReplicationReport(
        now, now, in_recovery=True, lsn=lsn, timeline=1, identity="ours", freshness=freshness
    )
    return Backend("replica", BackendRole.REPLICA, report=report)


def test_lag_is_measured_against_earlier_primary_reports() -> None:
    first = update_topology(Topology(), [primary(100, now=1.0), replica(50, now=1.0)])
    second = update_topology(first, [primary(200, now=5.0), replica(100, now=5.0)])
    assert first.backends["replica"].lag(5.0) is None
    assert second.backends["replica"].lag(5.0) == 4.0


def test_unchanged_backends_give_an_equal_topology() -> None:
    backends = [primary(100, now=1.0), replica(100, now=1.0)]
    topology = update_topology(Topology(), backends)
    assert update_topology(topology, backends) == topology


def test_replica_is_reevaluated_when_the_primary_changes() -> None:
    standby = replica(100, now=1.0)
    topology = update_topology(Topology(), [primary(100, now=1.0, identity="theirs"), standby])
    assert topology.backends["replica"].is_foreign
    topology = update_topology(topology, [primary(100, now=2.0), standby])
    assert not topology.backends["replica"].is_foreign


def test_replicas_are_still_expected_after_the_last_one_is_removed() -> None:
    topology = update_topology(Topology(), [replica(100, now=1.0)])
    assert update_topology(topology, []) == Topology(expects_replicas=True)


def test_locked_replica_is_only_as_fresh_as_its_cache() -> None:
    standby = replica(100, now=60.0, freshness=Freshness(20.0, LagSource.WAL))
    backends = [primary(100, now=60.0), replace(standby, tables_locked=True)]
    assert update_topology(Topology(), backends).backends["replica"].lag(60.0) == 40.0
