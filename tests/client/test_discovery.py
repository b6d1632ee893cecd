"""Names are resolved again and again, and members come and go."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Mapping, Sequence
from typing import NoReturn
from unittest.mock import create_autospec

import pytest

from proxy import errors
from proxy.client import ClientObserver, ClientOptions, MetastoreClient, discovery
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendRole, BackendsListener, DiscoveredBackend
from tests.client.conftest import Nodes
from tests.client.fake_node import FakeNode, Gate, hang
from tests.support.waiting import until

REQUEST = pb.IndexMetadataRequest(index_id="hdfs-logs")


class Names:
    """Resolves every name to `hosts`; counts how often."""

    def __init__(self, *hosts: str) -> None:
        self.hosts = hosts
        self.count = 0

    async def resolve(self, _host: str, _port: int) -> Sequence[str]:
        self.count += 1
        if not self.hosts:
            raise OSError("no such name")
        return self.hosts


class Members:
    """A source of members that a test changes. As the real ones it does not tell of none."""

    problem = "from the test"

    def __init__(self, members: Mapping[str, DiscoveredBackend]) -> None:
        self.members = members
        self.is_open = False

    async def open(self, on_members: BackendsListener, /) -> None:
        self._on_members = on_members
        self.is_open = True
        if self.members:
            on_members(self.members)

    async def close(self) -> None:
        self.is_open = False

    def change(self, members: Mapping[str, DiscoveredBackend]) -> None:
        self._on_members(members)


def addresses(client: MetastoreClient) -> set[str]:
    return {backend.address for backend in client.backends()}


async def test_every_address_of_a_name_is_a_backend(monkeypatch: pytest.MonkeyPatch) -> None:
    names, observer = Names("127.0.0.1"), create_autospec(ClientObserver, instance=True)
    monkeypatch.setattr(discovery, "resolve", names.resolve)
    async with FakeNode("r") as node:
        options, target = ClientOptions(resolve_interval=0.1), f"dns:///replicas:{node.port}"
        async with MetastoreClient(replicas=[target], options=options, observer=observer) as client:
            assert (await client.rpc.index_metadata(REQUEST)).served_by == "r"
            names.hosts = ("127.0.0.1", "127.0.0.2", "::1")
            expected = {f"{host}:{node.port}" for host in ("127.0.0.1", "127.0.0.2", "[::1]")}
            await until(lambda: addresses(client) == expected)
            names.hosts = ("127.0.0.1",)
            await until(lambda: addresses(client) == {node.address})
            # Without an answer the last one holds.
            names.hosts = ()
            await until(lambda: observer.resolve_failed.call_count > 1)
            assert (await client.rpc.index_metadata(REQUEST)).served_by == "r"
    async with MetastoreClient(
        primaries=[target], options=ClientOptions(connect_timeout=0.1)
    ) as client:
        with pytest.raises(errors.Unavailable, match=f"{target}: no such name"):
            await client.rpc.index_metadata(REQUEST)


async def test_a_silent_name_server_holds_up_no_other_work(monkeypatch: pytest.MonkeyPatch) -> None:
    server_answers, asked = threading.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    def look_up(*_: object, **__: object) -> NoReturn:
        loop.call_soon_threadsafe(asked.set)
        server_answers.wait()
        raise OSError("no such name")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    # More than an event loop has threads.
    targets = [f"dns:///replicas-{number}:7281" for number in range(40)]
    try:
        async with MetastoreClient(replicas=targets, options=ClientOptions(settle_timeout=0.0)):
            await asked.wait()
            await asyncio.wait_for(asyncio.to_thread(int), 5)
    finally:
        server_answers.set()


async def test_names_are_resolved_again_when_a_backend_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names = Names("127.0.0.1")
    monkeypatch.setattr(discovery, "resolve", names.resolve)
    async with FakeNode("r") as node:
        options = ClientOptions(resolve_interval=3600.0)
        async with MetastoreClient(replicas=[f"dns:///replicas:{node.port}"], options=options):
            assert names.count == 1
            await node.stop()
            await until(lambda: names.count > 1)


async def test_members_come_and_go(nodes: Nodes) -> None:
    source = Members({nodes.primary.address: DiscoveredBackend(BackendRole.PRIMARY)})
    client = MetastoreClient(backend_source=source)
    async with client:
        assert (await client.rpc.index_metadata(REQUEST)).route == "fallback"
        assert client.fallback_limit is None
        replica = DiscoveredBackend(BackendRole.REPLICA, node_id="one", zone="a")
        source.change({nodes.one.address: replica})
        assert [(b.node_id, b.zone) for b in client.backends()] == [("one", "a")]
        assert (await client.rpc.index_metadata(REQUEST)).served_by == "one"
        limit: object = client.fallback_limit
        assert limit == 32
    assert not source.is_open
    source.members = {}
    async with client:
        assert addresses(client) == set()


async def test_calls_may_end_on_a_member_that_left_unless_the_client_closes(nodes: Nodes) -> None:
    gate = nodes.one.unary = Gate()
    source = Members({nodes.one.address: DiscoveredBackend(BackendRole.REPLICA)})
    async with MetastoreClient(backend_source=source) as client:
        calls = [asyncio.create_task(client.rpc.index_metadata(REQUEST, timeout=60))]
        await until(lambda: gate.inside == 1)
        source.change({nodes.two.address: DiscoveredBackend(BackendRole.REPLICA)})
        assert (await client.rpc.index_metadata(REQUEST)).served_by == "two"
        gate.is_open.set()
        assert (await calls[0]).served_by == "one"
        nodes.two.unary = hang
        calls.append(asyncio.create_task(client.rpc.index_metadata(REQUEST, timeout=60)))
        await until(lambda: nodes.two.calls.total() == 2)
        source.change({})
        # The connection waits for the end of its call.
        await asyncio.sleep(0.1)
        async with asyncio.timeout(5):
            await client.close(0.0)
            with pytest.raises(errors.MetastoreError):
                await calls[1]
