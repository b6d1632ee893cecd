"""Which backends there are: those that users name, and the members of the cluster."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

import grpc

from proxy.addresses import Target, join_address, look_up
from proxy.client.endpoint import Endpoint
from proxy.client.failures import explain
from proxy.proto.metastore_proxy.v1 import proxy_pb2 as pb
from proxy.roles import Role
from proxy.routing.backends import BackendRole, BackendSource, DiscoveredBackend
from proxy.telemetry.calls import ClientObserver

log = logging.getLogger(__name__)

# Seconds that a name server has for an answer.
_NAME_TIMEOUT: Final = 5.0


async def resolve(host: str, port: int) -> Sequence[str]:
    """Return the IP addresses of a name. `OSError` when it has none.

    gRPC's own resolver asks only after a disconnect, so it never finds a pod that was added.
    """
    return await look_up(host, port, socket.SOCK_STREAM)


class Discovery:
    """Knows the backends that `targets` name, and those that a cluster has.

    The members come from `source`; without one the nodes that were named without a role are asked.
    A name that does not resolve keeps its last addresses, and `problems` says why. An address of
    both a primary and a replica is a primary's.
    """

    def __init__(
        self,
        targets: Mapping[Target, BackendRole],
        source: BackendSource | None,
        observer: ClientObserver,
    ) -> None:
        self.problems: dict[Target, str] = {}
        self._roles = targets
        # The last addresses of each name.
        self._resolved: dict[Target, Sequence[str]] = {}
        self.has_replicas = BackendRole.REPLICA in self._roles.values()
        self.has_names = any(target.is_name for target in self._roles)
        self.asks_nodes = BackendRole.UNKNOWN in self._roles.values()
        self._has_resolved = self._has_asked = False
        self._source = source
        self._observer = observer
        self._found: Mapping[str, DiscoveredBackend] = {}
        self._problem = ""
        # The members that a router told of, which get no calls from here.
        self.behind_router: Mapping[str, DiscoveredBackend] = {}

    async def open(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` after each change of the members that the source knows."""

        def update(members: Mapping[str, DiscoveredBackend]) -> None:
            self._found = members
            on_change()

        if self._source is not None:
            await self._source.open(update)

    async def close(self) -> None:
        """Stop, and forget the members. Idempotent."""
        if self._source is not None:
            await self._source.close()
        self._found = {}

    def members(self, endpoints: Iterable[Endpoint]) -> dict[str, DiscoveredBackend]:
        """Return all backends by address. A connected node is listed once, as it was named."""
        members = {
            address: DiscoveredBackend(role, authority=target.address if target.is_name else None)
            for target, role in self._roles.items()
            for address in (self._resolved.get(target, ()) if target.is_name else [target.address])
        }
        named = {
            one.node_id
            for one in endpoints
            if one.member.role is BackendRole.UNKNOWN and one.is_connected
        }
        for address, member in self._found.items():
            known = members.get(address)
            if known is not None and known.role is not BackendRole.UNKNOWN:
                # The certificate of a node may have the name that led to it, and no address.
                members[address] = replace(member, authority=known.authority)
            elif known is None and member.node_id not in named:
                members[address] = member
        return members

    @property
    def is_complete(self) -> bool:
        """Whether all names were resolved, and the nodes asked, at least once."""
        return self._has_resolved >= self.has_names and self._has_asked >= self.asks_nodes

    async def resolve_names(self) -> None:
        """Resolve all names."""
        await asyncio.gather(*(self._resolve(one) for one in self._roles if one.is_name))
        self._has_resolved = True

    async def _resolve(self, target: Target) -> None:
        try:
            async with asyncio.timeout(_NAME_TIMEOUT):
                hosts = await resolve(target.host, target.port)
        # `UnicodeError` is for a label that is too long.
        except (OSError, UnicodeError) as error:
            problem = str(error) or "no answer"
            if target not in self.problems:
                log.warning("name not resolved", extra={"dns_name": str(target), "error": problem})
            self.problems[target] = problem
            self._observer.resolve_failed(str(target))
        else:
            self.problems.pop(target, None)
            self._resolved[target] = sorted({join_address(host, target.port) for host in hosts})

    async def ask_nodes(self, endpoints: Iterable[Endpoint]) -> None:
        """Ask one node after the other for the members of the cluster, until one answers.

        The members that a router names do not become backends: the router takes all calls.
        """
        connected = [endpoint for endpoint in endpoints if endpoint.makes_reports]
        routers = [endpoint for endpoint in connected if endpoint.role is BackendRole.ROUTER]
        for endpoint in routers or connected:
            try:
                answer = await endpoint.get_cluster_info()
            except grpc.aio.AioRpcError as error:
                self._problem = explain(error)
                continue
            self._problem = answer.problem
            members = _read_members(answer)
            self._found = {} if routers else members
            self.behind_router = members if routers else {}
            break
        self._has_asked = True

    @property
    def why_no_primary(self) -> str:
        """The reason to give when no primary is known."""
        if self._source is not None:
            return self._source.problem
        if self.asks_nodes:
            return self._problem or "no node was reached"
        return "its name does not resolve" if self.problems else "none was named"


def _read_members(answer: pb.GetClusterInfoResponse) -> dict[str, DiscoveredBackend]:
    """Return the primaries and the replicas that are ready, by address."""
    replicas = [node for node in answer.members if node.ready and _is_replica(node)]
    roles = {BackendRole.REPLICA: replicas, BackendRole.PRIMARY: answer.primaries}
    return {
        node.grpc_address: DiscoveredBackend(
            role, node_id=node.node_id, zone=node.availability_zone
        )
        for role, nodes in roles.items()
        for node in nodes
    }


def _is_replica(node: pb.ClusterMember) -> bool:
    services = {Role.METASTORE.value, Role.READ_REPLICA.value}.intersection(node.services)
    return services == {Role.READ_REPLICA.value} and node.role != Role.ROUTER.value
