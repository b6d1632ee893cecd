"""What a node knows of its cluster at one moment, as immutable snapshots.

Source of the keys of members: `member.rs` of `quickwit-cluster`. Quickwit ignores a member whose
values it cannot parse. The keys under `metastore_proxy.` are this project's own, and Quickwit
ignores them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

from proxy.addresses import join_address, parse_target
from proxy.roles import SERVICE_NAMES, Role

ENABLED_SERVICES: Final = "enabled_services"
GRPC_ADVERTISE_ADDR: Final = "grpc_advertise_addr"
READINESS: Final = "readiness"
AVAILABILITY_ZONE: Final = "availability_zone"
STANDALONE_COMPACTORS: Final = "standalone_compactors"
ROLE: Final = "metastore_proxy.role"
VERSION: Final = "metastore_proxy.version"
REST_ADVERTISE_ADDR: Final = "metastore_proxy.rest_advertise_addr"
LAG_AT_MOST: Final = "metastore_proxy.lag_at_most"
SEARCHER_FALLBACK: Final = "metastore_proxy.searcher_fallback"
# "false" on a node that cannot serve, even if it stays ready so that searchers can start.
SERVING: Final = "metastore_proxy.serving"

READY: Final = "READY"
NOT_READY: Final = "NOT_READY"
# The values of a replica's lag, in seconds. Few, so that small changes are not published.
LAG_STEPS: Final = (1, 2, 5, 10, 30, 60, 300, 3600)

# For so long, in seconds, a member that has stopped may be about to return.
RETURN_TIME: Final = 30.0
# How the name of a Deployment's pod ends, which Kubernetes gives only once: `-5d8f7c9b6c-x2k4z`.
_POD_NAME: Final = re.compile(r"-[b-df-hj-np-tv-xz2-9]{6,10}-[b-df-hj-np-tv-xz2-9]{5}$")

# Quickwit reads these once per run of a member, so they never change during one.
FIXED_KEYS: Final = (ENABLED_SERVICES, GRPC_ADVERTISE_ADDR)


class MemberStatus(Enum):
    """The condition of a member as one node sees it.

    READY      alive, and calls can be sent to it
    NOT_READY  alive, but starting, draining, or without its database
    LEFT       silent since it published that it is not ready: it has stopped in order
    DEAD       silent although it was ready: it has crashed, or is cut off
    UNKNOWN    named by other members, but this node has not seen it alive
    """

    READY = "ready"
    NOT_READY = "not_ready"
    LEFT = "left"
    DEAD = "dead"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class MemberView:
    """One member.

    generation   grows with each start of the node
    since        when `status` began, in monotonic seconds; of a silent member its last heartbeat
    is_zombie    it has been silent for so long that gossip no longer spreads it
    keys         what the member publishes of itself, without the keys of shards and pipelines
    """

    node_id: str
    generation: int
    gossip_address: str
    status: MemberStatus
    since: float
    keys: Mapping[str, str]
    is_self: bool = False
    is_zombie: bool = False

    @property
    def is_live(self) -> bool:
        """Whether the member is alive."""
        return self.status in {MemberStatus.READY, MemberStatus.NOT_READY}

    @property
    def is_ready(self) -> bool:
        """Whether calls can be sent to the member."""
        return self.status is MemberStatus.READY

    @property
    def services(self) -> frozenset[str]:
        """The services that Quickwit's nodes use the member for, by their canonical names."""
        names = map(str.strip, self.keys.get(ENABLED_SERVICES, "").split(","))
        services = {SERVICE_NAMES[name] for name in names if name in SERVICE_NAMES}
        return frozenset(services - {Role.ROUTER.value})

    @property
    def offers_replica(self) -> bool:
        """Whether searchers send their reads to the member; they do to most routers, too."""
        return Role.READ_REPLICA.value in self.services

    @property
    def is_fallback(self) -> bool:
        """Whether it is no node, but one more member that a `metastore` node speaks for."""
        return SEARCHER_FALLBACK in self.keys

    @property
    def grpc_address(self) -> str | None:
        """The gRPC address `ip:port`; None when it is missing or malformed."""
        return parse_socket_address(self.keys.get(GRPC_ADVERTISE_ADDR, ""))

    @property
    def rest_address(self) -> str | None:
        """The REST address `ip:port`; None for Quickwit's own nodes, which do not publish it."""
        return parse_socket_address(self.keys.get(REST_ADVERTISE_ADDR, ""))

    @property
    def availability_zone(self) -> str | None:
        """The availability zone, None without one."""
        return self.keys.get(AVAILABILITY_ZONE)

    @property
    def role(self) -> Role | None:
        """The role of a node of this project; None for Quickwit's own nodes."""
        name = self.keys.get(ROLE)
        return next((role for role in Role if role.value == name), None)

    @property
    def version(self) -> str | None:
        """The version of a node of this project; None for Quickwit's own nodes."""
        return self.keys.get(VERSION)

    @property
    def lag(self) -> float | None:
        """Upper bound of a replica's lag in seconds, in coarse steps; None when unknown."""
        value = self.keys.get(LAG_AT_MOST)
        return next((float(step) for step in LAG_STEPS if str(step) == value), None)

    @property
    def is_primary(self) -> bool:
        """Whether the member serves writes.

        Routers do not, nor do replicas of clusters that only search, whatever their services say.
        """
        return Role.METASTORE.value in self.services and self.role in (Role.METASTORE, None)

    @property
    def is_replica(self) -> bool:
        """Whether the member serves reads from a replica, and no writes."""
        return self.offers_replica and self.role is not Role.ROUTER and not self.is_primary


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The members of a cluster, one per node ID, sorted by it; the node itself included.

    gone         former members, see `find_gone`
    fallback_members  replica members that primary nodes advertise
    duplicates   node IDs that two running processes share
    refused_by   gossip addresses of peers that belong to another cluster, as they said lately
    misplaced    node IDs that other hosts know by a loopback address
    """

    cluster_id: str
    members: tuple[MemberView, ...]
    gone: tuple[MemberView, ...] = ()
    duplicates: tuple[str, ...] = ()
    refused_by: tuple[str, ...] = ()
    misplaced: tuple[str, ...] = ()
    fallback_members: tuple[MemberView, ...] = ()

    @property
    def me(self) -> MemberView:
        """The node itself."""
        return next(member for member in self.members if member.is_self)

    @property
    def is_alone(self) -> bool:
        """Whether no other member is alive."""
        return not any(member.is_live and not member.is_self for member in self.members)

    def get(self, node_id: str) -> MemberView | None:
        """Return the member with this node ID, None if there is none."""
        return next((member for member in self.members if member.node_id == node_id), None)

    def counts(self) -> dict[str, int]:
        """Return the numbers of members that are `live`, `ready`, `dead` and `zombie`.

        As in Quickwit's metrics, `dead` are all members that are not alive, zombies included.
        """
        members = self.members + self.gone
        live = sum(member.is_live for member in members)
        return {
            "live": live,
            "ready": sum(member.is_ready for member in members),
            "dead": len(members) - live,
            "zombie": sum(member.is_zombie for member in members),
        }


def find_gone(members: Iterable[MemberView], now: float) -> tuple[MemberView, ...]:
    """Return the members that nobody misses, at `now` in monotonic seconds.

    A node that has stopped in order, or that was never seen alive, is gone when it does not return
    within 30 s. So is a pod that has crashed: another one replaces it. Any other node that has
    crashed is missed, and so is the last one with the same services.
    """
    members = sorted(members, key=lambda member: (member.is_live, member.since))
    last = {member.keys.get(ENABLED_SERVICES): member for member in members}
    return tuple(
        member
        for member in members
        if not member.is_live
        and now - member.since > RETURN_TIME
        and (member.status is not MemberStatus.DEAD or _POD_NAME.search(member.node_id))
        and (member is not last[member.keys.get(ENABLED_SERVICES)] or not member.keys)
    )


def member_status(keys: Mapping[str, str], *, is_live: bool, was_live: bool) -> MemberStatus:
    """Return the status of a member with these keys.

    `was_live` is whether this node has ever seen the member alive. Quickwit needs the services and
    a literal gRPC address of a member, so that nobody is ready without them.
    """
    is_ready = keys.get(READINESS) == READY
    if is_live:
        address = parse_socket_address(keys.get(GRPC_ADVERTISE_ADDR, ""))
        is_usable = is_ready and ENABLED_SERVICES in keys and address is not None
        is_serving = keys.get(SERVING) != "false"
        return MemberStatus.READY if is_usable and is_serving else MemberStatus.NOT_READY
    if not was_live:
        return MemberStatus.UNKNOWN
    return MemberStatus.DEAD if is_ready else MemberStatus.LEFT


@lru_cache(1_024)
def parse_socket_address(text: str) -> str | None:
    """Return a literal `ip:port` or `[ip]:port` in canonical form; None for any other text.

    A host name is None: Quickwit resolves no names from gossip.
    """
    try:
        target = parse_target(text)
        return None if target.is_name else join_address(str(ip_address(target.host)), target.port)
    except ValueError:
        return None


def is_loopback(address: str) -> bool:
    """Return whether an address `ip:port` is of the loopback interface."""
    return ip_address(parse_target(address).host).is_loopback
