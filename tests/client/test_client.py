"""Where calls go, and what their answers tell."""

from __future__ import annotations

import asyncio
import re
import sys
from collections import Counter
from types import FrameType
from typing import Any

import pytest

from proxy import errors
from proxy.client import ClientOptions, MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendState
from proxy.rpcs import RPCS
from proxy.telemetry.calls import Metadata
from tests.client import fake_node
from tests.client.conftest import Nodes
from tests.client.fake_node import FakeNode, Gate
from tests.docs.pages import ROOT
from tests.support.waiting import until

REQUEST = pb.IndexMetadataRequest(index_id="hdfs-logs")
WRITE = pb.CreateIndexRequest(index_config_json="{}")


async def served(client: MetastoreClient, count: int = 30) -> set[tuple[str, str]]:
    """Return by whom and by which route a number of reads are served."""
    answers = [await client.rpc.index_metadata(REQUEST) for _ in range(count)]
    return {(answer.served_by, answer.route) for answer in answers}


def state(client: MetastoreClient, node: FakeNode) -> BackendState | None:
    return next((b.state for b in client.backends() if b.address == node.address), None)


@pytest.mark.parametrize("name", [rpc.name for rpc in RPCS.values() if not rpc.is_streaming])
async def test_every_rpc_goes_where_the_table_says(nodes: Nodes, name: str) -> None:
    rpc = RPCS[name]
    async with nodes.client() as client:
        answer = await getattr(client.rpc, rpc.metric_name)(rpc.request_type())
    assert answer.route == ("replica" if rpc.is_stale_tolerant else "primary")
    assert type(answer.message) is rpc.response_type
    assert sum((node.calls for node in nodes.all), Counter()) == {name: 1}


async def test_quickwits_own_node_works_as_a_primary() -> None:
    async with (
        FakeNode("q", is_quickwit=True) as node,
        MetastoreClient(primaries=[node.address], allow_writes=True) as client,
    ):
        read, write = await client.rpc.index_metadata(REQUEST), await client.rpc.create_index(WRITE)
    assert read.served_by == write.served_by == node.address
    assert (read.role, read.route, read.lag) == ("primary", "fallback", None)
    assert node.questions == 1


async def test_a_backend_without_health_checks_serves_while_it_is_connected() -> None:
    async with (
        FakeNode("q", has_health=False) as node,
        MetastoreClient(replicas=[node.address]) as client,
    ):
        assert await served(client, 1) == {("q", "replica")}
        await node.stop()
        await until(lambda: state(client, node) is BackendState.DOWN)
        await node.start()
        await until(lambda: state(client, node) is BackendState.SERVING)
        assert await served(client, 1) == {("q", "replica")}


async def test_a_node_that_ends_old_connections_serves_on(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = [("grpc.max_connection_age_ms", 200), ("grpc.max_connection_age_grace_ms", 1500)]
    monkeypatch.setattr(fake_node, "SERVER_OPTIONS", [*fake_node.SERVER_OPTIONS, *limits])
    connections = set()

    async def answer(_name: str, _request: bytes, context: Any) -> bytes:
        connections.add(context.peer())
        return b""

    changes: list[None] = []
    async with FakeNode("p") as node:
        node.unary = answer
        async with MetastoreClient(
            primaries=[node.address], on_change=lambda: changes.append(None)
        ) as client:
            changes.clear()
            async with asyncio.timeout(20):
                while len(connections) < 13:
                    await client.rpc.index_metadata(REQUEST)
            assert changes == []


async def test_reads_go_where_somebody_serves(nodes: Nodes) -> None:
    async with nodes.client() as client:

        async def wait_for(*expected: tuple[str, str]) -> None:
            async def is_so() -> bool:
                return await served(client) == set(expected)

            await until(is_so)

        one, two = ("one", "replica"), ("two", "replica")
        await wait_for(one, two)
        await nodes.one.show(False)
        await wait_for(two)
        await nodes.one.show(True)
        await wait_for(one, two)
        await nodes.one.stop()
        assert await served(client) == {two}
        await nodes.two.stop()
        assert await served(client) == {("p", "fallback")}
        await nodes.one.start()
        await wait_for(one)


async def test_writes_are_refused_unless_they_are_allowed(nodes: Nodes) -> None:
    async with nodes.client(allow_writes=False) as client:
        with pytest.raises(errors.Forbidden, match="allow_writes=True"):
            await client.rpc.create_index(WRITE)
        with pytest.raises(errors.Forbidden):
            await client.rpc.call_raw(RPCS["GetClusterIdentity"], b"")
    assert nodes.primary.calls.total() == 0


async def test_calls_are_checked_before_they_are_sent(nodes: Nodes) -> None:
    async with nodes.client() as client:
        for name, request, expected in (
            ("Nonsense", REQUEST, "'Nonsense' is not a unary RPC"),
            ("ListSplits", pb.ListSplitsRequest(), "'ListSplits' is not a unary RPC"),
            ("CreateIndex", REQUEST, "takes a CreateIndexRequest, got a IndexMetadata"),
        ):
            with pytest.raises((TypeError, ValueError), match=expected):
                await client.rpc.call(name, request)
        with pytest.raises((TypeError, ValueError)):
            await client.rpc.index_metadata(REQUEST, metadata=[("x-number", 1)])  # type: ignore[list-item]
        assert sum(backend.in_flight for backend in client.backends()) == 0


async def test_a_raw_call_passes_bytes_and_metadata(nodes: Nodes) -> None:
    async def answer(_name: str, request: bytes, context: Any) -> bytes:
        await context.send_initial_metadata((("x-early", "1"),))
        return request[::-1]

    nodes.one.unary = nodes.two.unary = answer
    async with nodes.client(allow_writes=False) as client:
        metadata: Metadata = [("x-request-id", "abc"), ("x-data-bin", b"\0\1")]
        found = await client.rpc.call_raw(
            RPCS["IndexMetadata"], b"\xff\0", timeout=5.0, metadata=metadata
        )
    assert found.message == b"\0\xff"
    assert ("x-early", "1") in found.initial_metadata
    (sent,) = nodes.one.metadata + nodes.two.metadata
    assert (sent["x-request-id"], sent["x-data-bin"]) == ("abc", b"\0\1")


# Life cycle


async def test_open_and_close_are_idempotent_and_leave_no_task(nodes: Nodes) -> None:
    client = nodes.client()
    with pytest.raises(errors.Unavailable, match="closed"):
        await client.rpc.index_metadata(REQUEST)
    for _ in range(2):
        await client.open()
        await client.open()
        assert (await client.rpc.index_metadata(REQUEST)).route == "replica"
        await client.close()
        await client.close()
        assert client.backends() == ()
    assert not [task for task in asyncio.all_tasks() if "metastore-client" in task.get_name()]


@pytest.mark.parametrize("end", ["closed", "in time", "cancelled"])
async def test_how_a_call_ends_with_its_client_or_its_caller(nodes: Nodes, end: str) -> None:
    gate = nodes.one.unary = nodes.two.unary = Gate()
    async with nodes.client() as client:
        call = asyncio.create_task(client.rpc.index_metadata(REQUEST))
        await until(lambda: gate.inside == 1)
        if end == "in time":
            closing = asyncio.create_task(client.close(timeout=20.0))
            await until(lambda: client.backends() == ())
            gate.is_open.set()
            assert (await call).route == "replica"
            await closing
        elif end == "closed":
            await client.close(timeout=0.05)
            with pytest.raises(errors.Unavailable, match="closed"):
                await call
        else:
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await call
            await until(lambda: nodes.one.cancelled + nodes.two.cancelled == 1)
    assert nodes.primary.calls.total() == 0


async def test_a_listener_that_fails_hides_no_change(nodes: Nodes) -> None:
    changed = asyncio.Event()

    def fail() -> None:
        changed.set()
        raise LookupError("from the test")

    async with nodes.client(on_change=fail) as client:
        for is_serving in (False, True):
            changed.clear()
            await nodes.one.show(is_serving)
            await changed.wait()
            await client.wait_until(
                lambda _, now=is_serving: now is (state(client, nodes.one) is BackendState.SERVING)
            )


async def test_an_idle_client_asks_its_backends_for_whoever_waits(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("proxy.client.pool._IDLE_AFTER", 0.1)
    async with nodes.client(max_lag=1.0) as client:
        await until(lambda: all(one.reason != "eligible" for one in client.backends()[1:]))
        await client.wait_until(lambda backends: any(b.reason == "eligible" for b in backends[1:]))


def test_targets_and_options_are_checked() -> None:
    with pytest.raises(ValueError, match="name at least one target"):
        MetastoreClient()
    with pytest.raises(ValueError, match="invalid address 'r'"):
        MetastoreClient(primaries=["p:7281"], replicas=["r"])
    with pytest.raises(ValueError, match="`max_lag` must not be negative"):
        ClientOptions(max_lag=-1.0)


async def test_a_read_passes_each_file_once_in_the_order_that_the_documentation_tells(
    nodes: Nodes,
) -> None:
    page = (ROOT / "docs" / "architecture.md").read_text()
    steps = page.partition("## A read through the routing client")[2].partition("\n## ")[0]
    told = re.findall(r"^\d\. \[(.+?)\]", steps, re.MULTILINE)
    passed: list[str] = []

    def record(frame: FrameType, event: str, _argument: object) -> None:
        file = frame.f_code.co_filename.rpartition("/proxy/")[2]
        if event == "call" and file.startswith(("client/", "routing/")) and file not in passed[-1:]:
            passed.append(file)

    async with nodes.client() as client:
        await client.rpc.index_metadata(REQUEST)
        sys.setprofile(record)
        try:
            await client.rpc.index_metadata(REQUEST)
        finally:
            sys.setprofile(None)
    # What follows is the way back of the answer.
    assert passed[: passed.index("client/endpoint.py") + 1] == told
