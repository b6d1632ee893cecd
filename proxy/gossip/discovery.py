"""Discovers the client's backends among the members of the cluster.

Backends are the ready primary and replica nodes other than this one. Routers are excluded, so that
one router never forwards to another.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from proxy.gossip.membership import Membership
from proxy.gossip.view import ClusterView
from proxy.routing.backends import BackendRole, BackendsListener, DiscoveredBackend

# Each backend costs a connection and regular polls, and forged gossip can announce thousands.
# Beyond this limit, the members that have been ready the longest are kept.
MAX_BACKENDS: Final = 128


def find_backends(view: ClusterView) -> dict[str, DiscoveredBackend]:
    """Return the backends in a cluster view, by gRPC address.

    If two members claim one address, the one that started last wins. This node's own address is
    always excluded.
    """
    candidates = [
        member
        for member in view.members
        if member.is_ready and (member.is_primary or member.is_replica)
    ]
    established = sorted(candidates, key=lambda member: member.since)[:MAX_BACKENDS]
    backends = {}
    for member in sorted(established, key=lambda member: member.generation):
        if member.grpc_address is not None:
            backends[member.grpc_address] = DiscoveredBackend(
                BackendRole.PRIMARY if member.is_primary else BackendRole.REPLICA,
                node_id=member.node_id,
                zone=member.availability_zone or "",
            )
    own_addresses = [member.grpc_address for member in view.members if member.is_self]
    return {
        address: backend for address, backend in backends.items() if address not in own_addresses
    }


class MembershipDiscovery:
    """A `BackendSource` backed by this node's gossip membership."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._backends: Mapping[str, DiscoveredBackend] = {}
        self._listener: BackendsListener | None = None

    @property
    def no_primary_reason(self) -> str:
        """The explanation to include in errors when no primary is known."""
        return self._membership.isolation_reason or (
            "no ready member of the cluster has the service `metastore`"
        )

    async def open(self, listener: BackendsListener, /) -> None:
        """Call `listener` with the current backends, if any, and after every change."""
        if self._listener is None:
            self._listener = listener
            self._membership.subscribe(self._update)

    async def close(self) -> None:
        """Stop notifying the listener. Idempotent."""
        self._listener = None

    def _update(self, view: ClusterView) -> None:
        if view.is_alone:
            # Most likely this node is cut off, for example by a firewall that drops UDP. Keep the
            # last known backends and rely on their gRPC health checks.
            return
        backends = find_backends(view)
        if backends != self._backends and self._listener is not None:
            self._backends = backends
            self._listener(backends)
