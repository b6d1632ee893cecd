"""Identifies the cluster's primary nodes and other members, for `GetClusterInfo` and for errors."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from proxy import errors
from proxy.client import MetastoreClient
from proxy.config import NodeConfig
from proxy.gossip import Membership
from proxy.gossip.view import ClusterView, MemberStatus, MemberView
from proxy.proto.metastore_proxy.v1 import proxy_pb2 as pb
from proxy.roles import Role
from proxy.routing.backends import BackendStatus

# Free-form values from other members are truncated to this many characters.
_MAX_VALUE_LENGTH: Final = 128


@dataclass(frozen=True, slots=True)
class PrimaryReferral:
    """Advice for a caller whose request needs a primary node.

    Attributes:
        hint: Text to append to the error message.
        address: The gRPC address of a primary node, if one is known.
    """

    hint: str
    address: str | None = None


class ClusterInfo:
    """Finds primary nodes through gossip or, failing that, among the backends of the node's client.

    A node that forwards calls reports only the primary nodes that it would send writes to.
    """

    def __init__(
        self, config: NodeConfig, membership: Membership, client: MetastoreClient | None
    ) -> None:
        self._config = config
        self._membership = membership
        self._client = client

    def refer_to_primary(self) -> PrimaryReferral | None:
        """Return where to send a request that needs a primary node, or why there is none.

        Only a replica node explains a missing primary. A primary node is one itself, and a router's
        client has already put the reason in the error.
        """
        addresses = self._other_primary_addresses()
        if addresses:
            return PrimaryReferral(f"send it to the primary at {addresses[0]}", addresses[0])
        if self._config.role is not Role.READ_REPLICA:
            return None
        reason = self._explain_missing_primary(self._membership.view)
        return PrimaryReferral(f"no primary is known: {reason}")

    def describe(self, *, allow_missing_primary: bool = False) -> pb.GetClusterInfoResponse:
        """Return the primary nodes and the other members.

        A node that forwards no calls does not know the other nodes' timelines. After an unfenced
        promotion, it can still name the former primary node, both here and in its errors.

        Raises:
            Unavailable: No primary node is known, and `allow_missing_primary` is false.
        """
        view = self._membership.view
        reachable = self._reachable_primaries()
        response = pb.GetClusterInfoResponse(
            cluster_id=self._config.cluster_id,
            extra_cluster_ids=self._config.extra_cluster_ids,
            served_by=self._config.node_id,
        )
        if view is not None:
            for member in view.members:
                if not member.keys:
                    continue
                description = _describe_member(member, view.duplicates)
                if member.is_primary and self._primary_problem(member, reachable) is None:
                    response.primaries.append(description)
                else:
                    response.members.append(description)

        response.source = "gossip" if response.primaries and self._config.proxy.gossip else "static"
        if not response.primaries:
            response.primaries.extend(map(_describe_backend, reachable))
        if not response.primaries:
            response.problem = self._explain_missing_primary(view)
            if not allow_missing_primary:
                raise errors.Unavailable(f"no primary is known: {response.problem}")
        return response

    def _other_primary_addresses(self) -> list[str]:
        if self._client is not None:
            return [backend.address for backend in self._reachable_primaries()]
        view = self._membership.view
        members = () if view is None else view.members
        addresses = [
            member.grpc_address
            for member in members
            if member.is_primary and member.is_ready and member.grpc_address and not member.is_self
        ]
        return addresses or list(self._config.proxy.primary)

    def _reachable_primaries(self) -> list[BackendStatus]:
        if self._client is None:
            return []
        return [node for node in self._client.executor.current_primaries() if node.is_serving]

    def _primary_problem(self, member: MemberView, reachable: list[BackendStatus]) -> str | None:
        """Return why callers should not be sent to a primary node, or None if they can be."""
        problem = _member_problem(member)
        if problem is not None or self._client is None:
            return problem
        for backend in reachable:
            # Quickwit's own nodes do not report their ID, and may be known by another address.
            is_quickwit = not backend.node_id and member.role is None
            is_same_node = is_quickwit or backend.node_id == member.node_id
            if is_same_node or backend.address == member.grpc_address:
                return None
        return "this node cannot reach it, or its database is not the current primary"

    def _explain_missing_primary(self, view: ClusterView | None) -> str:
        config = self._config
        if config.proxy.search_only:
            return (
                f"cluster `{config.cluster_id}` is search-only (`proxy.search_only`): run the "
                "control plane and indexers in the cluster that writes to its database"
            )
        members = () if view is None else view.members
        reachable = self._reachable_primaries()
        problems = [
            f"`{member.node_id}`: {self._primary_problem(member, reachable)}"
            for member in members
            if member.is_primary
        ]
        if problems:
            return "; ".join(problems)
        if config.proxy.primary:
            return f"this node cannot use `proxy.primary` ({', '.join(config.proxy.primary)})"
        if not config.proxy.gossip:
            return (
                "gossip is disabled and `proxy.primary` is empty: enable `proxy.gossip`, "
                "or list the `metastore` nodes"
            )
        if view is None:
            return f"node `{config.node_id}` has not joined its cluster yet"
        return self._membership.isolation_reason or (
            f"no member of cluster `{view.cluster_id}` runs the `metastore` service: start one"
        )


def _member_problem(member: MemberView) -> str | None:
    """Return why a member cannot be used, or None if it can."""
    if member.status is MemberStatus.LEFT:
        return "it has shut down"
    if not member.is_live:
        return "it is unreachable"
    if member.grpc_address is None:
        return "it advertises no gRPC address"
    if member.role is not None and member.rest_address is None:
        return "it advertises no REST address"
    if not member.is_ready:
        return "it is not ready"
    return None


def _describe_member(member: MemberView, duplicate_ids: Collection[str]) -> pb.ClusterMember:
    """Convert a gossip member, leaving unknown fields unset."""
    services = sorted(member.services)
    role = ",".join(services) if member.role is None else member.role.value
    problem = _member_problem(member)
    if problem is None and member.node_id in duplicate_ids:
        problem = "two processes share its node ID"
    return pb.ClusterMember(
        node_id=member.node_id,
        role=role or None,
        services=services,
        live=member.is_live,
        ready=member.is_ready,
        generation=member.generation,
        grpc_address=member.grpc_address,
        rest_address=member.rest_address,
        gossip_address=member.gossip_address or None,
        availability_zone=_truncate(member.availability_zone),
        version=_truncate(member.version),
        lag_at_most=member.lag,
        problem=problem or "",
    )


def _describe_backend(primary: BackendStatus) -> pb.ClusterMember:
    return pb.ClusterMember(
        node_id=primary.node_id or None,
        role=Role.METASTORE.value,
        services=[Role.METASTORE.value],
        live=True,
        ready=True,
        grpc_address=primary.address,
        availability_zone=primary.zone or None,
    )


def _truncate(value: str | None) -> str | None:
    return None if value is None else value[:_MAX_VALUE_LENGTH]
