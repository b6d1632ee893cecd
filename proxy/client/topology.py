"""The client's immutable view of its backends, and the pure function that updates it."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from proxy.routing.backends import Backend, BackendRole, BackendState
from proxy.routing.replication import PrimaryHistory


@dataclass(frozen=True, slots=True)
class Topology:
    """Everything a client knows about its backends at one point in time.

    Attributes:
        backends: The backends by address.
        primary_history: The primary's recent WAL positions, from which replica lag is derived.
        expects_replicas: Whether a replica was ever configured or discovered. If not, the primaries
            are meant to serve all reads, so the fallback limit does not apply.
    """

    backends: Mapping[str, Backend] = field(default_factory=dict)
    primary_history: PrimaryHistory = field(default_factory=PrimaryHistory)
    expects_replicas: bool = False

    def is_connecting(self, role: BackendRole | None = None) -> bool:
        """Return whether any backend, or any with `role`, is still making its first connection."""
        return any(
            backend.state is BackendState.CONNECTING and role in (None, backend.role)
            for backend in self.backends.values()
        )


def update_topology(topology: Topology, backends: Collection[Backend]) -> Topology:
    """Return the topology that results from the latest descriptions of all backends.

    New reports from primaries extend the history, and every backend is then evaluated against it.

    Args:
        topology: The previous topology, which is not modified.
        backends: The complete set of backends. Any others are removed.
    """
    primary_reports = {
        backend.address: backend.report
        for backend in backends
        if backend.role is BackendRole.PRIMARY and backend.report is not None
    }
    history = topology.primary_history
    for address, report in primary_reports.items():
        previous = topology.backends.get(address)
        if previous is None or previous.report != report:
            history = history.observe(report, list(primary_reports.values()))
    has_replicas = any(backend.role is BackendRole.REPLICA for backend in backends)
    return Topology(
        backends={backend.address: _evaluate(backend, history) for backend in backends},
        primary_history=history,
        expects_replicas=topology.expects_replicas or has_replicas,
    )


def _evaluate(backend: Backend, history: PrimaryHistory) -> Backend:
    """Fill in the attributes that depend on the primary's history."""
    report = backend.report
    if report is None:
        return backend
    if history.is_foreign(report):
        return replace(backend, is_foreign=True)
    if backend.role is BackendRole.PRIMARY:
        return backend
    if backend.tables_locked:
        # WAL replay continues, but the node can only serve what it cached before the lock.
        return replace(backend, freshness=report.freshness)
    return replace(
        backend, replayed_lsn=history.replayed_lsn(report), freshness=history.freshness(report)
    )
