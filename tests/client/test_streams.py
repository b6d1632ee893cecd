"""Streams are held back, repeated from the start or not at all, and never put together of two."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import grpc
import pytest

from proxy import errors
from proxy.client import MetastoreClient, ResponseStream
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import RPCS
from tests.client.conftest import Nodes
from tests.client.fake_node import Stream, fail, hang
from tests.support.waiting import until

REQUEST = pb.ListSplitsRequest(query_json="{}")
LARGE = "x" * 200  # more than is held back here
HELD = 100

End = Callable[[Any], Awaitable[None]]


def message(text: str) -> bytes:
    return pb.ListSplitsResponse(splits_serialized_json=text).SerializeToString()


def sending(*texts: str, then: End | None = None) -> Stream:
    """Send these messages, then await `then(context)`."""

    async def stream(_request: bytes, context: Any) -> AsyncIterator[bytes]:
        for text in texts:
            yield message(text)
        if then is not None:
            await then(context)

    return stream


async def database_error(context: Any) -> None:
    await fail(context, errors.Db("conflict with recovery"))


async def unavailable(context: Any) -> None:
    await context.abort(grpc.StatusCode.UNAVAILABLE, "gone")


async def bad_document(context: Any) -> None:
    await fail(context, errors.JsonDeserializeError("SplitMetadata", "x"))


@pytest.fixture
async def client(nodes: Nodes) -> AsyncIterator[MetastoreClient]:
    """A client of the primary and the replica `one`. At the end no call may be in flight."""
    await nodes.two.stop()
    nodes.primary.stream = sending("p1", "p2")
    async with nodes.client(hold_bytes=HELD) as made:
        yield made
        assert sum(backend.in_flight for backend in made.backends()) == 0


async def texts(client: MetastoreClient, **options: Any) -> list[str]:
    return [m.splits_serialized_json async for m in client.rpc.list_splits(REQUEST, **options)]


async def test_a_stream_comes_from_one_replica(client: MetastoreClient, nodes: Nodes) -> None:
    nodes.one.stream = sending("1", LARGE, "3", "4")
    stream = client.rpc.list_splits(REQUEST)
    assert (await anext(stream)).splits_serialized_json == "1"
    assert stream.info is not None
    assert (stream.info.route, stream.info.backend) == ("replica", nodes.one.address)
    assert [m.splits_serialized_json async for m in stream] == [LARGE, "3", "4"]
    assert (stream.info.served_by, stream.info.role) == ("one", "metastore_read_replica")
    with pytest.raises(StopAsyncIteration):
        await anext(stream)
    nodes.one.stream = sending()
    empty = client.rpc.stream_raw(RPCS["ListSplits"], b"")
    assert [m async for m in empty] == []
    assert empty.info is not None
    assert empty.info.served_by == "one"


@pytest.mark.parametrize("end", [database_error, unavailable])
@pytest.mark.parametrize("sent", [(), ("1", "2"), ("1", LARGE, "3")])
async def test_a_stream_that_breaks_is_repeated_unless_its_caller_has_seen_some(
    client: MetastoreClient, nodes: Nodes, end: End, sent: tuple[str, ...]
) -> None:
    nodes.one.stream = sending(*sent, then=end)
    if LARGE not in sent:
        assert await texts(client) == ["p1", "p2"]
        return
    received = []
    with pytest.raises(errors.Unavailable, match="ListSplits broke after 3 messages") as caught:
        async for found in client.rpc.list_splits(REQUEST):
            received.append(found.splits_serialized_json)
    assert received == [*sent]
    assert isinstance(caught.value.__cause__, grpc.aio.AioRpcError)
    assert nodes.primary.calls.total() == 0


@pytest.mark.parametrize("sent", [(), (LARGE,)])
async def test_errors_of_the_request_and_of_the_clock_are_not_repeated(
    client: MetastoreClient, nodes: Nodes, sent: tuple[str, ...]
) -> None:
    nodes.one.stream = sending(*sent, then=bad_document)
    with pytest.raises(errors.JsonDeserializeError):
        await texts(client)
    nodes.one.stream = sending(*sent, then=hang)
    with pytest.raises(errors.Timeout, match=r"ListSplits did not finish within 0\.3 s"):
        await texts(client, timeout=0.3)

    async def garbage(_request: bytes, _context: Any) -> AsyncIterator[bytes]:
        yield b"\xff\xff\xff"

    nodes.one.stream = garbage
    with pytest.raises(errors.Internal, match="does not parse"):
        await texts(client)
    assert nodes.primary.calls.total() == 0


async def test_no_more_is_read_than_the_caller_takes(client: MetastoreClient, nodes: Nodes) -> None:
    sent = 0

    async def endless(_request: bytes, _context: Any) -> AsyncIterator[bytes]:
        nonlocal sent
        while True:
            yield message("x" * 100_000)
            sent += 1

    nodes.one.stream = endless
    async with client.rpc.list_splits(REQUEST) as stream:
        await anext(stream)
        # Flow control stops the node once the windows are full.
        before = -1
        while before != sent < 400:
            before = sent
            for _ in range(20):
                await client.rpc.index_metadata(pb.IndexMetadataRequest())
        assert sent < 400
    await until(lambda: nodes.one.cancelled == 1)


async def close(stream: ResponseStream[Any]) -> None:
    await anext(stream)
    await stream.aclose()
    await stream.aclose()
    assert [m async for m in stream] == []


async def drop(stream: ResponseStream[Any]) -> None:
    async for _ in stream:
        break


async def cancel(stream: ResponseStream[Any]) -> None:
    await anext(stream)
    reading = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0.05)
    reading.cancel()
    with pytest.raises(asyncio.CancelledError):
        await reading


@pytest.mark.parametrize("end", [close, drop, cancel])
async def test_who_reads_no_further_ends_the_call(
    client: MetastoreClient, nodes: Nodes, end: Callable[[ResponseStream[Any]], Awaitable[None]]
) -> None:
    nodes.one.stream = sending(LARGE, then=hang)
    gc.disable()
    try:
        await end(client.rpc.list_splits(REQUEST))
        await until(lambda: nodes.one.cancelled == 1)
    finally:
        gc.enable()
    assert nodes.primary.calls.total() == 0


@pytest.mark.parametrize("sent", [(), (LARGE,)])
async def test_closing_the_client_ends_a_stream(
    client: MetastoreClient, nodes: Nodes, sent: tuple[str, ...]
) -> None:
    nodes.one.stream = sending(*sent, then=hang)
    never_read = client.rpc.list_splits(REQUEST)
    reading = asyncio.create_task(texts(client))
    await until(lambda: nodes.one.calls.total() == 1)
    await client.close(timeout=0.05)
    with pytest.raises(errors.Unavailable, match="closed"):
        await reading
    await never_read.aclose()
    assert nodes.one.calls.total() == 1
