"""The life cycle of a node, in the process of the tests."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from proxy.config import parse_postgres_uri
from proxy.node import lifecycle as node_module
from proxy.node.lifecycle import Node
from proxy.roles import Role
from tests.client.fake_node import FakeNode
from tests.support.certificates import Authority, tls_settings
from tests.support.local import local_config, running
from tests.support.waiting import until


async def test_a_node_that_reloads_its_certificates_as_it_starts_runs_on(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    config = local_config("router-1", Role.ROUTER, primary=("127.0.0.1:1",), gossip=False)
    node = Node(replace(config, rest_tls=tls_settings(authority.issue("node"), authority.ca)))
    opening = asyncio.create_task(node.open())
    await until(lambda: node.http.port > 0)
    authority.issue("node")
    node.reload_tls()
    await opening
    try:
        tls = node.rest_tls
        assert tls is not None
        await until(lambda: tls.reloads == 1)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(node.wait_stopped(), 0.2)
        node.stop()
        await node.wait_stopped()
    finally:
        await node.close()


async def test_a_node_can_be_stopped_while_it_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    server_answers = threading.Event()
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: server_answers.wait() and [])
    config = local_config("router-1", Role.ROUTER, primary=("127.0.0.1:1",), gossip=False)
    node = Node(replace(config, advertise_address="node.test"))
    running = asyncio.create_task(node.run())
    try:
        await until(lambda: node.grpc.port > 0)
        node.stop()
        await asyncio.wait_for(running, 5)
    finally:
        server_answers.set()
        await node.close()


async def test_a_replica_node_forwards_once_its_search_for_a_primary_has_ended(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Although nothing changes then: its database stays away, and the other replica is there."""
    monkeypatch.setattr(node_module, "SEARCH", 2.0)
    async with FakeNode("replica") as replica:
        known = {"replicas": (replica.address,), "gossip": False}
        config = local_config("replica-1", Role.READ_REPLICA, **known)
        uri = parse_postgres_uri("postgresql://quickwit@127.0.0.1:1/d")
        async with running(replace(config, metastore_read_replica_uri=uri)):
            pass


async def test_a_clock_that_is_set_back_does_not_prolong_the_search_for_a_primary(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node_module, "SEARCH", 0.0)
    async with FakeNode("replica") as replica:
        known = {"replicas": (replica.address,), "gossip": False}
        node = Node(local_config("router-1", Role.ROUTER, **known))
        clock = SimpleNamespace(time=lambda: node.started - 3600.0, monotonic=time.monotonic)
        monkeypatch.setattr(node_module, "time", clock)
        await node.open()
        try:
            await until(lambda: node.readiness.can_forward)
        finally:
            await node.close()
