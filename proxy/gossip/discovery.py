"""Discovers the backends of the routing client among the members of a cluster.

Backends are the ready members with a metastore's services, except the node itself and routers: a
router never forwards a call to another router.

A node that sees no other live member is most likely cut off itself, for example by a firewall that
drops UDP. Then the last backends stay, and their health over TCP decides.
"""

from __future__ import annotations

from collections.abc import Mapping

from proxy.gossip.membership import Membership
from proxy.gossip.view import ClusterView
from proxy.routing.backends import BackendRole, BackendsListener, DiscoveredBackend


def find_backends(view: ClusterView) -> dict[str, DiscoveredBackend]:
    """Return the backends among the members, by gRPC address.

    Of two members with one address the one that started last counts; a member with the address of
    the node itself never does.
    """
    backends = {}
    for member in sorted(view.members, key=lambda member: member.generation):
        if member.grpc_address and member.is_ready and (member.is_primary or member.is_replica):
            backends[member.grpc_address] = DiscoveredBackend(
                BackendRole.PRIMARY if member.is_primary else BackendRole.REPLICA,
                node_id=member.node_id,
                zone=member.availability_zone or "",
            )
    own = [member.grpc_address for member in view.members if member.is_self]
    return {address: backend for address, backend in backends.items() if address not in own}


class MembershipDiscovery:
    """A `BackendSource` for a node that is itself a member."""

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self._backends: Mapping[str, DiscoveredBackend] = {}
        self._on_members: BackendsListener | None = None

    @property
    def no_primary_reason(self) -> str:
        """Why there may be no primary."""
        return self._membership.isolation_reason or (
            "no ready member of the cluster has the service `metastore`"
        )

    async def open(self, on_members: BackendsListener, /) -> None:
        """Call `on_members` now, if there are backends, and after each change."""
        if self._on_members is None:
            self._on_members = on_members
            self._membership.subscribe(self._update)

    async def close(self) -> None:
        """Stop. Idempotent."""
        self._on_members = None

    def _update(self, view: ClusterView) -> None:
        backends = self._backends if view.is_alone else find_backends(view)
        if backends != self._backends and self._on_members is not None:
            self._backends = backends
            self._on_members(backends)
