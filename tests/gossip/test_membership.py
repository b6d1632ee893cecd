"""Nodes as members of a cluster: what they publish, and what they know."""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from proxy.config import NodeConfig, ProxySettings
from proxy.config.model import RouterSettings
from proxy.gossip import Membership, MemberStatus
from proxy.gossip.membership import initial_keys
from proxy.replication.heartbeat import Heartbeat, HeartbeatWriter
from proxy.roles import Role
from tests.gossip.support import INTERVAL, get, live
from tests.support.waiting import until


def node_config(role: Role, node_id: str, *seeds: Membership, **changes: Any) -> NodeConfig:
    """Return the configuration of a node that gossips fast, on ports that the system chooses."""
    config = NodeConfig(
        role,
        cluster_id="cluster-a",
        node_id=node_id,
        gossip_listen_port=0,
        gossip_interval=INTERVAL,
        peer_seeds=tuple(seed.gossip_address for seed in seeds if seed.gossip_address),
    )
    return replace(config, **changes)


@asynccontextmanager
async def members(*roles: Role, **changes: Any) -> AsyncIterator[list[Membership]]:
    """Open a membership for each role, named `node-0` and so on; the first one is the seed."""
    async with AsyncExitStack() as stack:
        opened: list[Membership] = []
        for number, role in enumerate(roles):
            config = node_config(role, f"node-{number}", *opened[:1], **changes)
            membership = Membership(config)
            stack.push_async_callback(membership.close)
            await membership.open(grpc_port=10_000 + number, rest_port=20_000 + number)
            opened.append(membership)
        yield opened


async def test_nodes_of_every_role_know_each_other() -> None:
    async with members(Role.METASTORE, Role.READ_REPLICA, Role.ROUTER) as opened:
        everyone = {"node-0", "node-1", "node-2"}
        for each in opened:
            each.publish(True, 0.5)
        await until(lambda: all(each.view and each.view.counts()["ready"] == 3 for each in opened))
        for view in (each.view for each in opened):
            assert live(view) == everyone
            primary, replica, router = (get(view, name) for name in sorted(everyone))
            assert (primary.is_primary, replica.is_replica) == (True, True)
            assert (primary.grpc_address, primary.rest_address) == (
                "127.0.0.1:10000",
                "127.0.0.1:20000",
            )
            assert (primary.lag, replica.lag) == (None, 1.0)
            # Quickwit takes the router for a replica.
            assert router.services == {"metastore_read_replica"}
            assert router.role is Role.ROUTER
        assert opened[0].writer.gossip_address == get(opened[1].view, "node-0").gossip_address
        assert [each.warnings for each in opened] == [(), (), ()]
        # What one finds wrong shows on the status pages of all, until it says otherwise.
        opened[1].publish_findings("[1]")
        await until(lambda: all(get(each.view, "node-1").findings == "[1]" for each in opened))
        opened[1].publish_findings("")
        await until(lambda: not any(get(each.view, "node-1").findings for each in opened))
        assert opened[0].event_counts["received"] > 0
        assert opened[0].member_counts["live"] == 3


async def test_a_node_that_drains_has_left_and_one_that_crashes_is_dead() -> None:
    async with members(Role.METASTORE, Role.READ_REPLICA, Role.READ_REPLICA) as opened:
        first, draining, crashing = opened
        for each in opened:
            each.publish(True, 0.0)
        await until(lambda: first.member_counts["ready"] == 3)
        assert first.spreading_time == pytest.approx(2 * INTERVAL)
        draining.publish(False, 0.0)
        await until(lambda: get(first.view, "node-1").status is MemberStatus.NOT_READY)
        await draining.close()
        await crashing.close()
        await until(lambda: get(first.view, "node-1").status is MemberStatus.LEFT)
        await until(lambda: get(first.view, "node-2").status is MemberStatus.DEAD)
        assert first.warnings == ()


async def test_without_gossip_a_node_knows_itself() -> None:
    proxy = ProxySettings(gossip=False)
    async with members(Role.READ_REPLICA, proxy=proxy) as [membership]:
        assert membership.view is not None
        assert membership.view.me.status is MemberStatus.NOT_READY
        for lag, step in ((0.2, 1), (3.0, 5), (3600.0, 3600), (3601.0, None), (None, None)):
            membership.publish(True, lag)
            me = membership.view.me
            assert (me.is_ready, me.lag, me.grpc_address) == (True, step, "127.0.0.1:10000")
        assert (membership.gossip_address, membership.spreading_time) == ("", 0.0)
        assert await membership.snapshot() == []


async def test_warnings_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async with members(Role.METASTORE) as [first]:
        config = node_config(Role.READ_REPLICA, "other", first, cluster_id="cluster-b")
        foreign = Membership(config)
        await foreign.open()
        try:
            await until(lambda: len(foreign.warnings) == 1)
            other = HeartbeatWriter("node-9", "cluster-a", 1)
            for number in range(4):
                foreign.note_heartbeat(Heartbeat(1_000.0 + number, 1, other), 0.1)
            assert len(foreign.warnings) == 2
        finally:
            await foreign.close()
    lines = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert lines == list(foreign.warnings)
    assert "belongs to another cluster than `cluster-b`" in lines[0]
    assert "its `cluster_id` is `cluster-a` and not `cluster-b`" in lines[1]


async def test_a_cluster_that_only_searches_may_use_the_database_of_another() -> None:
    async with members(Role.READ_REPLICA, proxy=ProxySettings(search_only=True)) as [membership]:
        for number in range(4):
            writer = HeartbeatWriter("metastore-1", "cluster-b", 1)
            membership.note_heartbeat(Heartbeat(1_000.0 + number, 1, writer), 0.1)
        assert membership.warnings == ()


@pytest.mark.parametrize(
    ("role", "seeds", "changes", "problem"),
    [
        (
            Role.READ_REPLICA,
            (),
            {},
            "`peer_seeds` .*names none; this node listens on 127.0.0.1",
        ),
        (Role.METASTORE, ("127.0.0.1:9",), {}, "`127.0.0.1:9` does not answer"),
        (Role.ROUTER, ("no.invalid",), {}, r"`no.invalid:\d+` cannot be resolved \("),
        (Role.ROUTER, ("192.0.2.1",), {}, r"`192.0.2.1:\d+` cannot be reached \(.*listens on 127"),
        (Role.METASTORE, (), {}, ""),
        (Role.READ_REPLICA, (), {"search_only": True}, ""),
    ],
)
async def test_a_node_without_others_says_what_became_of_its_seeds(
    role: Role, seeds: tuple[str, ...], changes: dict[str, Any], problem: str
) -> None:
    config = node_config(role, "alone", peer_seeds=seeds, proxy=ProxySettings(**changes))
    membership = Membership(config)
    await membership.open()
    try:
        expected = (
            f"no other member of cluster `cluster-a` was found: {problem}" if problem else "$"
        )
        await until(lambda: re.match(expected, membership.why_alone), lambda: membership.why_alone)
    finally:
        await membership.close()


# What a node publishes


@pytest.mark.parametrize(
    ("role", "advertise_as", "services"),
    [
        (Role.METASTORE, (), "metastore"),
        (Role.READ_REPLICA, (), "metastore_read_replica"),
        (Role.ROUTER, RouterSettings().advertise_as, "metastore_read_replica"),
        (Role.ROUTER, ("metastore", "metastore_read_replica"), "metastore,metastore_read_replica"),
        (Role.ROUTER, (), ""),
    ],
)
def test_the_first_keys_of_a_node(role: Role, advertise_as: tuple[str, ...], services: str) -> None:
    proxy = ProxySettings(router=RouterSettings(advertise_as))
    config = NodeConfig(role, proxy=proxy, availability_zone="zone-a")
    keys = initial_keys(config, grpc="10.0.0.1:7281", rest="10.0.0.1:7280")
    # Quickwit's order: whoever receives a part of them receives these.
    assert list(keys.items())[:5] == [
        ("enabled_services", services),
        ("grpc_advertise_addr", "10.0.0.1:7281"),
        ("readiness", "NOT_READY"),
        ("availability_zone", "zone-a"),
        ("standalone_compactors", "false"),
    ]
    assert keys["metastore_proxy.role"] == role.value
