"""How old answers may be: bounds, positions, consistency levels, and other clusters."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from proxy import errors
from proxy.client import Consistency, MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendStatus
from proxy.rpcs import RPCS
from tests.client.conftest import Nodes
from tests.client.fake_node import FakeNode, at, empty, failing
from tests.support.waiting import until

REQUEST = pb.IndexMetadataRequest(index_id="hdfs-logs")
WRITE = pb.CreateIndexRequest(index_config_json="{}")


def status(client: MetastoreClient, node: FakeNode) -> BackendStatus:
    return next(backend for backend in client.backends() if backend.address == node.address)


async def known(client: MetastoreClient, node: FakeNode) -> None:
    """Wait until the lag of a replica is known."""
    await client.wait_until(lambda _: status(client, node).lag is not None)


async def served_by(client: MetastoreClient, count: int = 20, **options: Any) -> set[str]:
    answers = [await client.rpc.index_metadata(REQUEST, **options) for _ in range(count)]
    return {answer.served_by for answer in answers}


# Bounds


@pytest.mark.parametrize(
    ("client", "call"),
    [
        ({"max_lag": 5.0}, {}),
        ({}, {"max_lag": 5.0}),
        ({}, {"metadata": [("x-metastore-max-lag", "5")]}),
    ],
    ids=["client", "call", "metadata"],
)
async def test_with_a_bound_only_fresh_replicas_serve(nodes: Nodes, client: Any, call: Any) -> None:
    async with nodes.client(**client) as made:
        await known(made, nodes.one)
        assert await served_by(made, **call) == {"one"}
        # The client has measured it, and does not take what the node says.
        assert (await made.rpc.index_metadata(REQUEST, **call)).lag != 0.25


async def test_without_a_primary_old_data_is_labelled_so(nodes: Nodes) -> None:
    await nodes.two.stop()
    async with nodes.client(max_lag=0.3) as client:
        await known(client, nodes.one)
        await nodes.primary.stop()
        await until(lambda: status(client, nodes.one).reason == "too_old")
        answer = await client.rpc.index_metadata(REQUEST)
        assert answer.route == "stale"
        assert (answer.lag or 0.0) > 0.3


async def test_a_replica_that_passes_the_bound_during_a_call_answers_stale(nodes: Nodes) -> None:
    async def refuse(*call: Any) -> bytes:
        nodes.one.unary = empty
        await nodes.primary.stop()
        await until(lambda: status(client, nodes.one).reason == "too_old")
        return await failing(errors.Unavailable("too old"))(*call)

    await nodes.two.stop()
    async with nodes.client(max_lag=2.0) as client:
        await known(client, nodes.one)
        nodes.one.unary = refuse
        assert (await client.rpc.index_metadata(REQUEST)).route == "stale"


async def test_beside_quickwits_own_primary_replicas_serve_by_their_own_lag(nodes: Nodes) -> None:
    nodes.primary.position = None
    nodes.one.position = at("0/500", lag=0.2, lag_proof="standby")
    nodes.two.position = at("0/500", lag=60.0, lag_proof="standby")
    async with nodes.client(max_lag=5.0) as client:
        assert await served_by(client) == {"one"}
        reasons = {backend.address: backend.reason for backend in client.backends()}
    assert reasons[nodes.one.address] == "eligible"
    assert reasons[nodes.two.address] == "too_old"


async def test_replicas_of_another_cluster_get_no_calls(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    nodes.one.position = nodes.two.position = at("0/900", cluster_identity="theirs")
    async with nodes.client() as client:
        assert await served_by(client) == {"p"}
        assert status(client, nodes.one).reason == "foreign"
    assert nodes.one.calls.total() == nodes.two.calls.total() == 0
    assert caplog.text.count("another cluster's database") == 2


# What nodes are told


async def test_nodes_are_told_what_a_call_requires(nodes: Nodes) -> None:
    await nodes.two.stop()
    async with nodes.client(max_lag=5.0) as client:
        await known(client, nodes.one)

        async def sent(node: FakeNode, **options: Any) -> dict[str, Any]:
            await client.rpc.index_metadata(REQUEST, **options)
            found = node.metadata[-1]
            prefix = "x-metastore-"
            return {key.removeprefix(prefix): found[key] for key in found if prefix in key}

        # The client has judged the lag of the replica's database: its node must not forward the
        # call to another. The bound is for the node's local copy.
        judged = {"forwarded": "client", "max-lag": "5"}
        assert await sent(nodes.one) == judged
        assert await sent(nodes.one, min_lsn="0/FF") == {**judged, "min-lsn": "0/FF"}
        forwarded = [("x-metastore-forwarded", "router-1"), ("x-metastore-max-lag", "3")]
        expected = {"forwarded": "router-1", "max-lag": "3"}
        assert await sent(nodes.one, metadata=forwarded) == expected
        # What the client takes for a primary may be a router.
        assert await sent(nodes.primary, max_lag=0.0) == {"max-lag": "0"}
        primary = Consistency.PRIMARY
        assert await sent(nodes.primary, consistency=primary) == {"consistency": "primary"}
        await client.rpc.create_index(WRITE)
        assert nodes.primary.metadata[-1]["x-metastore-want-lsn"] == "true"
        # Another client's write asks for itself.
        await client.rpc.call_raw(RPCS["CreateIndex"], b"")
        assert "x-metastore-want-lsn" not in nodes.primary.metadata[-1]


async def test_metadata_and_options_that_do_not_parse_are_refused(nodes: Nodes) -> None:
    async with nodes.client() as client:
        with pytest.raises(errors.InvalidArgument, match="x-metastore-max-lag"):
            await client.rpc.index_metadata(REQUEST, metadata=[("x-metastore-max-lag", "soon")])
        with pytest.raises(errors.InvalidArgument, match="min_lsn"):
            await client.rpc.index_metadata(REQUEST, min_lsn="12")
    assert sum(node.calls.total() for node in nodes.all) == 0


# Positions


@pytest.fixture
async def session(nodes: Nodes) -> AsyncIterator[MetastoreClient]:
    """A client that reads nothing older than it has written or seen; all nodes tell positions."""
    nodes.primary.lsn, nodes.one.lsn, nodes.two.lsn = "0/300", "0/500", "0/100"
    async with nodes.client(consistency=Consistency.SESSION) as client:
        await known(client, nodes.one)
        yield client


async def test_a_session_reads_its_writes(session: MetastoreClient, nodes: Nodes) -> None:
    assert (await session.rpc.create_index(WRITE)).lsn == "0/300"
    assert await served_by(session) == {"one"}
    async with nodes.client() as other:
        await known(other, nodes.one)
        assert await served_by(other, min_lsn="0/300") == {"one"}
        assert await served_by(other, 40) == {"one", "two"}


async def test_a_session_never_goes_back(session: MetastoreClient) -> None:
    seen = [(await session.rpc.index_metadata(REQUEST)).lsn or "" for _ in range(30)]
    assert seen == sorted(seen)
    assert seen[-1] == "0/500"
    stream = session.rpc.list_splits(pb.ListSplitsRequest(query_json="{}"))
    assert [message async for message in stream] == []
    assert stream.info is not None
    assert stream.info.lsn == "0/500"


async def test_after_a_write_without_a_position_the_primary_serves(
    session: MetastoreClient, nodes: Nodes
) -> None:
    nodes.primary.lsn = None
    await session.rpc.create_index(WRITE)
    assert await served_by(session) == {"p"}
    # Until it tells a position, which is past the write.
    nodes.primary.lsn = "0/300"
    assert await served_by(session) == {"p", "one"}


@pytest.mark.parametrize("facts", [{"timeline": 2}, {"cluster_identity": "new"}, {}])
async def test_no_read_waits_for_a_write_that_was_lost_with_its_database(
    session: MetastoreClient, nodes: Nodes, facts: dict[str, Any]
) -> None:
    """By a promotion, by dump and restore, and by a move to a copy that is not as far."""
    nodes.primary.lsn = "0/900"
    await session.rpc.create_index(WRITE)
    nodes.primary.lsn = nodes.one.lsn = "0/80"
    nodes.primary.position = at("0/80", in_recovery=False, **facts)
    nodes.one.position, nodes.two.position = at("0/80", **facts), at("0/70", **facts)
    asked = nodes.primary.questions
    await session.wait_until(lambda _: nodes.primary.questions > asked + 2)
    assert (await session.rpc.index_metadata(REQUEST)).served_by == "p"
    assert "x-metastore-min-lsn" not in nodes.primary.metadata[-1]
    await known(session, nodes.one)
    assert await served_by(session) == {"one"}


async def test_behind_a_router_a_session_goes_on_after_its_next_write() -> None:
    """A router tells no position of its own."""
    router = FakeNode("router", role="metastore_router", position=at("", database_reachable=False))
    async with router, MetastoreClient(primaries=[router.address], allow_writes=True) as client:
        required = []
        for lsn in ("0/900", "0/80", "0/90"):
            router.lsn = lsn
            await client.rpc.create_index(WRITE)
            await client.rpc.index_metadata(REQUEST, consistency=Consistency.SESSION)
            required.append(router.metadata[-1]["x-metastore-min-lsn"])
    assert required == ["0/900", "0/80", "0/90"]


async def test_a_replica_that_was_behind_is_not_at_fault(nodes: Nodes) -> None:
    behind = failing(errors.Unavailable("behind"))
    nodes.one.unary = nodes.two.unary = behind
    nodes.two.position = at("0/500")
    async with nodes.client(freshness_interval=0.25) as client:
        await known(client, nodes.one)
        await known(client, nodes.two)
        for _ in range(20):
            answer = await client.rpc.index_metadata(REQUEST, min_lsn="0/700")
            assert (answer.served_by, answer.route) == ("p", "fallback")
        # Only one replica waits for the position.
        assert nodes.one.calls.total() + nodes.two.calls.total() <= 20
    assert nodes.observer.ejected.call_count == 0
