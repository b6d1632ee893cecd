"""What failures lead to: reads are repeated elsewhere, writes are sent once, deadlines hold."""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from typing import Any

import grpc
import pytest

from proxy import errors
from proxy.client import ClientOptions, MetastoreClient, endpoint
from proxy.errors import MetastoreError
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.client.conftest import Nodes
from tests.client.fake_node import (
    FakeNode,
    Gate,
    Unary,
    aborting,
    at,
    empty,
    fail,
    failing,
    hang,
)
from tests.support.waiting import until

REQUEST = pb.IndexMetadataRequest(index_id="hdfs-logs")
WRITE = pb.CreateIndexRequest(index_config_json="{}")
BUSY = errors.TooManyRequests()


def dying(node: FakeNode) -> Unary:
    """End the node when a call arrives."""

    async def answer(*_: object) -> bytes:
        await node.stop()
        return b""

    return answer


@pytest.mark.parametrize(
    ("replicas", "primary", "outcome", "calls"),
    [
        (failing(errors.Db("x")), empty, "p", [1, 1, 1]),
        (aborting(grpc.StatusCode.UNAVAILABLE), empty, "p", [1, 1, 1]),
        (aborting(grpc.StatusCode.UNIMPLEMENTED), empty, "p", [1, 1, 1]),
        (failing(errors.Db("x")), failing(errors.Timeout("last")), "Timeout: last", [1, 1, 1]),
        (failing(errors.NotFound(errors.index("a"))), empty, "NotFound: index `a`", [0, 0, 1]),
        # An answer that is too large, for instance.
        (aborting(grpc.StatusCode.RESOURCE_EXHAUSTED), empty, "Internal: from", [0, 0, 1]),
        (failing(BUSY), failing(BUSY, times=3), "p", [4, 4, 4]),
        (failing(BUSY), failing(BUSY), "TooManyRequests", None),
    ],
)
async def test_what_becomes_of_a_read(
    nodes: Nodes, replicas: Unary, primary: Unary, outcome: str, calls: list[int] | None
) -> None:
    nodes.one.unary, nodes.two.unary, nodes.primary.unary = replicas, replicas, primary
    async with nodes.client(busy_timeout=1.0 if calls is None else 20.0) as client:
        try:
            found = (await client.rpc.index_metadata(REQUEST)).served_by
        except MetastoreError as error:
            found = f"{error.variant}: {error}, by {type(error.__cause__).__name__}"
    assert all(word in found for word in outcome.split(": "))
    assert found == "p" or "AioRpcError" in found
    assert calls in (None, sorted(node.calls.total() for node in nodes.all))


@pytest.mark.parametrize("answer", [failing(errors.Db("x")), failing(BUSY, times=1), None])
async def test_a_write_is_sent_once_whatever_comes_back(answer: Unary | None) -> None:
    async with FakeNode("p") as one, FakeNode("q") as two:
        one.unary, two.unary = answer or dying(one), answer or dying(two)
        async with MetastoreClient(
            primaries=[one.address, two.address], allow_writes=True
        ) as client:
            with pytest.raises(MetastoreError):
                await client.rpc.create_index(WRITE)
        assert one.calls.total() + two.calls.total() == 1


async def test_a_slow_call_stays_where_it_is_until_its_deadline(nodes: Nodes) -> None:
    nodes.one.unary = nodes.two.unary = nodes.primary.unary = hang
    async with nodes.client() as client:
        started = time.monotonic()
        with pytest.raises(errors.Timeout, match=r"IndexMetadata did not finish within 1\.8 s"):
            await client.rpc.index_metadata(REQUEST, timeout=1.8)
        assert 1.75 < time.monotonic() - started < 4.0
    assert sum(node.calls.total() for node in nodes.all) == 1
    assert nodes.observer.ejected.call_count == 0


# Nobody to send to


async def test_a_write_waits_for_a_primary_that_returns(nodes: Nodes) -> None:
    async with nodes.client() as client:
        for _ in range(5):
            await nodes.primary.stop()
            # Whether the client has noticed yet or not.
            write = asyncio.create_task(client.rpc.create_index(WRITE))
            await asyncio.sleep(0)
            await nodes.primary.start()
            assert (await write).served_by == "p"
    assert nodes.primary.calls.total() == 5


async def test_calls_to_nodes_that_are_down_or_a_black_hole_fail_soon(nodes: Nodes) -> None:
    await nodes.one.stop()
    options = ClientOptions(connect_timeout=0.5)
    # It takes connections, and says nothing.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        black_hole = f"127.0.0.1:{silent.getsockname()[1]}"
        async with MetastoreClient(
            primaries=[black_hole], replicas=[nodes.one.address], allow_writes=True, options=options
        ) as client:
            started = time.monotonic()
            for call in (client.rpc.index_metadata(REQUEST), client.rpc.create_index(WRITE)):
                with pytest.raises(errors.Unavailable, match="no backend can take"):
                    await call
            assert time.monotonic() - started < 3.0


# Reads at the primary


async def test_primaries_take_no_more_fallbacks_than_the_limit(nodes: Nodes) -> None:
    gate = nodes.primary.unary = Gate()
    await nodes.one.stop()
    await nodes.two.stop()
    async with nodes.client(fallback_concurrency=4, busy_timeout=0.3) as client:
        calls = [asyncio.create_task(client.rpc.index_metadata(REQUEST)) for _ in range(20)]
        await until(lambda: nodes.observer.fallback_rejected.call_count == 16)
        assert gate.inside == client.fallbacks == client.fallback_limit == 4
        # Neither writes nor reads outside the six are held back.
        write = asyncio.create_task(client.rpc.create_index(pb.CreateIndexRequest()))
        shards = asyncio.create_task(client.rpc.list_shards(pb.ListShardsRequest()))
        await until(lambda: gate.inside == 6)
        gate.is_open.set()
        await asyncio.gather(write, shards)
        found = await asyncio.gather(*calls, return_exceptions=True)
        assert (await client.rpc.index_metadata(REQUEST)).route == "fallback"
    kinds = Counter(getattr(one, "route", "") or type(one).__name__ for one in found)
    assert kinds == {"fallback": 4, "TooManyRequests": 16}


# Silent nodes


async def test_a_node_whose_database_hangs_gets_no_reads(nodes: Nodes) -> None:
    nodes.one.unary = hang
    async with nodes.client() as client:
        reads = [asyncio.create_task(client.rpc.index_metadata(REQUEST)) for _ in range(20)]
        await until(lambda: nodes.one.calls.total() > 0)
        nodes.one.position = at("0/500", database_reachable=False, role="metastore_read_replica")
        assert {(await read).served_by for read in reads} <= {"two", "p"}
        problems = {backend.address: backend.problem for backend in client.backends()}
        assert problems[nodes.one.address] == "its database does not answer"
        # It has a copy, and says how old that is.
        nodes.one.unary = empty
        nodes.one.position = at(
            "", lag=1.0, database_reachable=False, role="metastore_read_replica"
        )
        await client.wait_until(lambda backends: all(one.is_serving for one in backends))


async def test_what_no_other_backend_can_take_stays_on_a_slow_primary(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoint, "TIMEOUT", 0.1)
    gate = nodes.primary.unary = Gate()
    async with nodes.client() as client:
        write = asyncio.create_task(client.rpc.create_index(WRITE))
        read = asyncio.create_task(client.rpc.list_shards(pb.ListShardsRequest()))
        await until(lambda: gate.inside == 2)
        nodes.primary.position = hang
        await client.wait_until(lambda backends: not backends[0].is_serving)
        gate.is_open.set()
        assert {(await write).served_by, (await read).served_by} == {"p"}


async def test_a_node_that_answers_calls_is_slow_and_not_frozen(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(endpoint, "TIMEOUT", 0.6)
    async with nodes.client() as client:
        asked, nodes.one.position = nodes.one.questions, hang
        async with asyncio.timeout(20):
            while nodes.one.questions < asked + 4:
                await client.rpc.index_metadata(REQUEST)
                assert all(backend.is_serving for backend in client.backends())


# Nodes that keep failing


async def test_a_replica_that_keeps_failing_is_ejected_and_comes_back(nodes: Nodes) -> None:
    nodes.one.unary = failing(errors.Db("conflict with recovery"))
    async with nodes.client() as client:
        for _ in range(60):
            assert (await client.rpc.index_metadata(REQUEST)).served_by == "two"
        assert nodes.observer.ejected.call_count >= 1
        # Three, and perhaps a trial.
        assert nodes.one.calls.total() < 10
        nodes.one.unary = empty

        async def is_back() -> bool:
            return (await client.rpc.index_metadata(REQUEST)).served_by == "one"

        await until(is_back)


async def test_a_request_that_every_backend_fails_ejects_none(nodes: Nodes) -> None:
    poison = pb.IndexMetadataRequest(index_id="poison")

    async def answer(_name: str, request: bytes, context: Any) -> bytes:
        if request == poison.SerializeToString():
            await fail(context, errors.Internal("from the test"))
        return b""

    for node in nodes.all:
        node.unary = answer
    async with nodes.client() as client:
        for _ in range(10):
            with pytest.raises(errors.Internal):
                await client.rpc.index_metadata(poison)
            assert (await client.rpc.index_metadata(REQUEST)).route == "replica"
    assert nodes.observer.ejected.call_count == 0


async def test_three_failing_replicas_do_not_hide_the_primary(nodes: Nodes) -> None:
    async with FakeNode("three") as three:
        replicas = (*nodes.replicas, three)
        for node in replicas:
            node.unary = failing(errors.Db("from the test"))
        addresses = [node.address for node in replicas]
        async with MetastoreClient(primaries=[nodes.primary.address], replicas=addresses) as client:
            for _ in range(20):
                assert (await client.rpc.index_metadata(REQUEST)).served_by == "p"
