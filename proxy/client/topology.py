"""The client's immutable view of its backends, and the pure function that updates it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from proxy.routing.backends import Backend, BackendRole, BackendState
from proxy.routing.primary_database import PrimaryDatabase

# Every replaced pod has a new address, so only the most recently seen nodes are remembered.
MAX_KNOWN_NODES: Final = 256


@dataclass(frozen=True, slots=True)
class Topology:
    """Everything a client knows about its backends at one point in time.

    Attributes:
        primary_database: The database that the primaries write to.
        database_set: The `Backend.database_set` that backends must have, or None to accept any.
        expects_replicas: Whether a replica was ever configured or discovered. If not, the primaries
            are meant to serve all reads, so the fallback limit does not apply.
        known_nodes: The IDs of the nodes that have been seen on the primaries' database, by
            address, with the most recently seen last. An entry outlasts its node's restart.
    """

    backends: Mapping[str, Backend] = field(default_factory=dict)
    primary_database: PrimaryDatabase = field(default_factory=PrimaryDatabase)
    database_set: str | None = None
    expects_replicas: bool = False
    known_nodes: Mapping[str, str] = field(default_factory=dict)

    def is_connecting(self, role: BackendRole | None = None) -> bool:
        """Return whether any backend, or any with `role`, is still making its first connection."""
        return any(
            backend.state is BackendState.CONNECTING and role in (None, backend.role)
            for backend in self.backends.values()
        )


def update_topology(topology: Topology, backends: Collection[Backend]) -> Topology:
    """Return the topology that results from the latest descriptions of all backends.

    Args:
        topology: The previous topology, which is not modified.
        backends: The complete set of backends. Any others are removed.
    """
    primaries = [backend for backend in backends if backend.role is BackendRole.PRIMARY]
    database = _find_primary_database(primaries, topology.primary_database)
    has_replicas = any(backend.role is BackendRole.REPLICA for backend in backends)
    known_nodes = _update_known_nodes(topology.known_nodes, backends, database)

    def is_foreign(backend: Backend) -> bool:
        if backend.is_connected and topology.database_set not in (None, backend.database_set):
            return True
        # In a recovery, a replica node can reach the new server before or after the primaries do.
        # An unknown node stays excluded, because its waiting cache would outrank all other nodes.
        # Pod addresses are reused, and two installations can have the same IDs, so both must match.
        is_known = known_nodes.get(backend.address) == backend.node_id
        if is_known and _searches_only_its_cache(backend):
            return False
        return database.is_other(backend.identity)

    return replace(
        topology,
        backends={
            backend.address: replace(backend, is_foreign=is_foreign(backend))
            for backend in backends
        },
        primary_database=database,
        expects_replicas=topology.expects_replicas or has_replicas,
        known_nodes=known_nodes,
    )


def _searches_only_its_cache(backend: Backend) -> bool:
    return bool(backend.waiting_caches) or (backend.has_cache and not backend.has_database)


def _update_known_nodes(
    previous: Mapping[str, str], backends: Collection[Backend], database: PrimaryDatabase
) -> dict[str, str]:
    """Add the nodes on the primaries' database, and remove those that are caching another.

    A client that has restarted knows no nodes, and no client knows a pod's replacement. During a
    recovery on a new server, an unknown node with a waiting cache counts as foreign. It gets no
    calls until it uses the same server as the primaries.
    """
    known_nodes = dict(previous)
    for backend in backends:
        # Without a database, the identity may be that of the previous node at the same address.
        if not (backend.has_database and backend.identity and database.identity):
            continue
        if backend.identity == database.identity:
            known_nodes.pop(backend.address, None)
            known_nodes[backend.address] = backend.node_id
        elif any(own.is_cache_syncing for own in backend.databases):
            known_nodes.pop(backend.address, None)
    return dict(list(known_nodes.items())[-MAX_KNOWN_NODES:])


def _find_primary_database(primaries: list[Backend], previous: PrimaryDatabase) -> PrimaryDatabase:
    """Return the database that most live primaries use. In a tie, the first one decides."""
    live = [primary for primary in primaries if primary.is_connected]
    votes = Counter(primary.identity for primary in live if primary.identity)
    # The identity outlasts an outage, or a replica of another cluster would then get requests. Once
    # Quickwit's own nodes have taken over, nothing would report a replacement of the database.
    is_outage = not any(primary.has_database for primary in live)
    identity = max(votes, key=votes.__getitem__, default=previous.identity if is_outage else "")
    writers = [primary for primary in live if primary.identity in ("", identity)]
    return PrimaryDatabase(
        identity,
        timeline=max((writer.timeline for writer in writers), default=0),
        has_heartbeat=any(writer.has_heartbeat for writer in writers),
    )
