"""Who the primary is, and who else is a member: the answer to `GetClusterInfo`.

Gossip knows it where a `metastore` node is a member. Otherwise the node's routing client does, by
its connections to those that `proxy.primary` names.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from proxy import errors
from proxy.client import MetastoreClient
from proxy.config import NodeConfig
from proxy.gossip import Membership
from proxy.gossip.view import ClusterView, MemberStatus, MemberView
from proxy.proto.metastore_proxy.v1 import proxy_pb2 as pb
from proxy.roles import Role
from proxy.routing.backends import BackendRole, BackendStatus, Eligibility

# Characters of a text that another node wrote.
_MAX_TEXT: Final = 128


class ClusterInfo:
    """Answers from the node's membership, else from its routing `client`.

    A node that routes calls names no primary that it cannot reach.
    """

    def __init__(
        self, config: NodeConfig, membership: Membership, client: MetastoreClient | None
    ) -> None:
        self._config = config
        self._membership = membership
        self._client = client

    def refer_to_primary(self) -> tuple[str, str | None]:
        """Return where to send a call that needs a primary, in words and as a gRPC address.

        Without an address a replica's node says why. Others say nothing: a `metastore` node is a
        primary itself, and the client of a router has said why.
        """
        view = self._membership.view
        if self._client is not None:
            addresses = [backend.address for backend in self._reached_primaries()]
        else:
            members = () if view is None else view.members
            others = [one for one in members if one.is_primary and not one.is_self]
            addresses = [one.grpc_address for one in others if one.is_ready and one.grpc_address]
            addresses = addresses or [*self._config.proxy.primary]
        if addresses:
            return f"send it to the primary at {addresses[0]}", addresses[0]
        if self._config.role is not Role.READ_REPLICA:
            return "", None
        return f"no primary is known: {self._why_none(view)}", None

    def _reached_primaries(self) -> list[BackendStatus]:
        backends = () if self._client is None else self._client.backends()
        primaries = [backend for backend in backends if backend.role is BackendRole.PRIMARY]
        return [one for one in primaries if one.is_serving and one.reason != Eligibility.STANDBY]

    def answer(self, *, without_primary: bool = False) -> pb.GetClusterInfoResponse:
        """Return who the primary is, and who else is there.

        `Unavailable`, with the reason, when no primary is known, unless asked `without_primary`.
        """
        view, config = self._membership.view, self._config
        members = [member for member in view.members if member.keys] if view else []
        named = [one for one in members if _is_candidate(one) and not self._problem_of(one)]
        duplicates = view.duplicates if view else ()
        primaries = [_describe(member, duplicates) for member in named]
        if not named:
            primaries = [
                pb.ClusterMember(
                    node_id=backend.node_id or None,
                    role=Role.METASTORE.value,
                    services=[Role.METASTORE.value],
                    live=True,
                    ready=True,
                    grpc_address=backend.address,
                    availability_zone=backend.zone or None,
                )
                for backend in self._reached_primaries()
            ]
        problem = "" if primaries else self._why_none(view)
        if problem and not without_primary:
            raise errors.Unavailable(f"no primary is known: {problem}")
        return pb.GetClusterInfoResponse(
            cluster_id=config.cluster_id,
            answered_by=config.node_id,
            source="gossip" if named and config.proxy.gossip else "static",
            primaries=primaries,
            members=[_describe(one, duplicates) for one in members if one not in named],
            problem=problem,
        )

    def _problem_of(self, member: MemberView) -> str:
        """Return why a primary cannot be named, "" if it can."""
        # One of Quickwit's own nodes does not tell its ID, and may be known by another address.
        is_reached = self._client is None or any(
            backend.address == member.grpc_address or backend.node_id in (member.node_id, "")
            for backend in self._reached_primaries()
        )
        return problem_of(member) or ("" if is_reached else "this node cannot reach it")

    def _why_none(self, view: ClusterView | None) -> str:
        if self._config.proxy.search_only:
            return (
                f"cluster `{self._config.cluster_id}` only searches (`proxy.search_only`): the "
                "control plane and indexers belong to the cluster that writes to its database"
            )
        candidates = [one for one in view.members if _is_candidate(one)] if view else []
        if candidates:
            return "; ".join(f"`{one.node_id}`: {self._problem_of(one)}" for one in candidates)
        if not self._config.proxy.gossip:
            return (
                "gossip is off (`proxy.gossip`) and `proxy.primary` names no node: turn gossip on, "
                "or name the `metastore` nodes"
            )
        if view is None:
            return f"node `{self._config.node_id}` has not joined its cluster yet"
        missing = f"no member of cluster `{view.cluster_id}` has the service `metastore`: start one"
        return self._membership.why_alone or missing


def _is_candidate(member: MemberView) -> bool:
    return member.is_primary or member.role is Role.METASTORE


def problem_of(member: MemberView) -> str:
    """Return why a member cannot be used, "" if it can."""
    if member.status is MemberStatus.LEFT:
        return "it has stopped"
    if not member.is_live:
        return "it gives no sign of life"
    if member.grpc_address is None:
        return "it publishes no gRPC address"
    if member.role is not None and member.rest_address is None:
        return "it publishes no REST address"
    return "" if member.is_ready else "it is not ready"


def _describe(member: MemberView, duplicates: Collection[str]) -> pb.ClusterMember:
    """Return a member as the answer has it; what is unknown is left out."""
    services = sorted(member.services)
    role = ",".join(services) if member.role is None else member.role.value
    is_twice = member.node_id in duplicates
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
        availability_zone=member.availability_zone and member.availability_zone[:_MAX_TEXT],
        version=member.version and member.version[:_MAX_TEXT],
        lag_at_most=member.lag,
        problem=problem_of(member) or ("two processes have its node ID" if is_twice else ""),
    )
