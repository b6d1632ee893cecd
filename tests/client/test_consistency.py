"""Tests for lag limits, consistency levels and foreign clusters."""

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
from tests.client.fake_node import FakeNode, empty_response, failing, reporting
from tests.support.waiting import until

REQUEST = pb.IndexMetadataRequest(index_id="hdfs-logs")
WRITE = pb.CreateIndexRequest(index_config_json="{}")


def status(client: MetastoreClient, node: FakeNode) -> BackendStatus:
    return next(backend for backend in client.backends() if backend.address == node.address)


async def wait_for_lag(client: MetastoreClient, node: FakeNode) -> None:
    """Wait until the client has measured a replica's lag."""
    await client.wait_until(lambda _: status(client, node).lag is not None)


async def served_by(client: MetastoreClient, count: int = 20, **options: Any) -> set[str]:
    responses = [await client.rpc.index_metadata(REQUEST, **options) for _ in range(count)]
    return {response.served_by for response in responses}


# Lag limits


@pytest.mark.parametrize(
    ("client_options", "call_options"),
    [
        ({"max_lag": 5.0}, {}),
        ({}, {"max_lag": 5.0}),
        ({}, {"metadata": [("x-metastore-max-lag", "5")]}),
    ],
    ids=["client", "call", "metadata"],
)
async def test_lag_limit_excludes_lagging_replica(
    nodes: Nodes, client_options: Any, call_options: Any
) -> None:
    async with nodes.client(**client_options) as client:
        await wait_for_lag(client, nodes.fresh)
        assert await served_by(client, **call_options) == {"fresh"}
        # The client reports its own measurement, not the node's.
        assert (await client.rpc.index_metadata(REQUEST, **call_options)).lag != 0.25


async def test_response_is_marked_stale_without_a_primary(nodes: Nodes) -> None:
    await nodes.lagging.stop()
    async with nodes.client(max_lag=0.3) as client:
        await wait_for_lag(client, nodes.fresh)
        await nodes.primary.stop()
        await until(lambda: status(client, nodes.fresh).eligibility == "too_old")
        response = await client.rpc.index_metadata(REQUEST)
        assert response.route == "stale"
        assert (response.lag or 0.0) > 0.3


async def test_newest_stale_replica_serves_during_an_outage(nodes: Nodes) -> None:
    await nodes.primary.stop()
    nodes.fresh.replication = reporting("0/500", lag=30.0)
    nodes.lagging.replication = reporting("0/100", lag=60.0)
    async with nodes.client(max_lag=10.0) as client:
        assert await served_by(client) == {"fresh"}
        await nodes.fresh.stop()
        assert await served_by(client) == {"lagging"}


async def test_stale_cache_serves_during_a_table_lock(nodes: Nodes) -> None:
    nodes.fresh.replication = reporting("0/500", lag=30.0, tables_locked=True)
    async with nodes.client(max_lag=10.0) as client:
        response = await client.rpc.index_metadata(REQUEST)
    assert (response.served_by, response.route) == ("fresh", "stale")


async def test_replica_that_becomes_stale_during_a_call_is_retried(nodes: Nodes) -> None:
    async def reject_once_stale(*call: Any) -> bytes:
        nodes.fresh.unary = empty_response
        await nodes.primary.stop()
        await until(lambda: status(client, nodes.fresh).eligibility == "too_old")
        return await failing(errors.Unavailable("too old"))(*call)

    await nodes.lagging.stop()
    async with nodes.client(max_lag=2.0) as client:
        await wait_for_lag(client, nodes.fresh)
        nodes.fresh.unary = reject_once_stale
        assert (await client.rpc.index_metadata(REQUEST)).route == "stale"


async def test_self_reported_lag_is_used_with_a_quickwit_primary(nodes: Nodes) -> None:
    nodes.primary.replication = None
    nodes.fresh.replication = reporting("0/500", lag=0.2, lag_source="standby")
    nodes.lagging.replication = reporting("0/500", lag=60.0, lag_source="standby")
    async with nodes.client(max_lag=5.0) as client:
        assert await served_by(client) == {"fresh"}
        eligibility_by_address = {
            backend.address: backend.eligibility for backend in client.backends()
        }
    assert eligibility_by_address[nodes.fresh.address] == "eligible"
    assert eligibility_by_address[nodes.lagging.address] == "too_old"


async def test_foreign_replicas_receive_no_calls(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    nodes.fresh.replication = reporting("0/900", cluster_identity="theirs")
    nodes.lagging.replication = reporting("0/900", cluster_identity="theirs")
    async with nodes.client() as client:
        assert await served_by(client) == {"primary"}
        assert status(client, nodes.fresh).eligibility == "foreign"
    assert nodes.fresh.calls.total() == nodes.lagging.calls.total() == 0
    assert caplog.text.count("another cluster's database") == 2


# Request metadata


async def test_requirements_are_sent_as_metadata(nodes: Nodes) -> None:
    await nodes.lagging.stop()
    async with nodes.client(max_lag=5.0) as client:
        await wait_for_lag(client, nodes.fresh)

        async def sent_headers(node: FakeNode, **options: Any) -> dict[str, Any]:
            await client.rpc.index_metadata(REQUEST, **options)
            metadata = node.metadata[-1]
            prefix = "x-metastore-"
            return {key.removeprefix(prefix): metadata[key] for key in metadata if prefix in key}

        # The replica must not forward the call, and needs the limit to check its cache.
        replica_headers = {"forwarded": "client", "max-lag": "5"}
        assert await sent_headers(nodes.fresh) == replica_headers
        assert await sent_headers(nodes.fresh, min_lsn="0/FF") == {
            **replica_headers,
            "min-lsn": "0/FF",
        }
        forwarded = [("x-metastore-forwarded", "router-1"), ("x-metastore-max-lag", "3")]
        expected = {"forwarded": "router-1", "max-lag": "3"}
        assert await sent_headers(nodes.fresh, metadata=forwarded) == expected
        # A configured primary may really be a router.
        assert await sent_headers(nodes.primary, max_lag=0.0) == {"max-lag": "0"}
        for level in (Consistency.PRIMARY, "primary"):
            assert await sent_headers(nodes.primary, consistency=level) == {
                "consistency": "primary"
            }
        await client.rpc.create_index(WRITE)
        assert nodes.primary.metadata[-1]["x-metastore-want-lsn"] == "true"
        # A forwarded write requests an LSN only if the original caller did.
        await client.rpc.call_raw(RPCS["CreateIndex"], b"")
        assert "x-metastore-want-lsn" not in nodes.primary.metadata[-1]


async def test_malformed_metadata_and_options_are_rejected(nodes: Nodes) -> None:
    async with nodes.client() as client:
        with pytest.raises(errors.InvalidArgument, match="x-metastore-max-lag"):
            await client.rpc.index_metadata(REQUEST, metadata=[("x-metastore-max-lag", "soon")])
        with pytest.raises(errors.InvalidArgument, match="min_lsn"):
            await client.rpc.index_metadata(REQUEST, min_lsn="12")
        with pytest.raises(errors.InvalidArgument, match="consistency"):
            await client.rpc.index_metadata(REQUEST, consistency="strong")
        with pytest.raises(errors.InvalidArgument, match="pairs"):
            await client.rpc.index_metadata(REQUEST, metadata=("id", "42"))
    assert sum(node.calls.total() for node in nodes.all) == 0


# Sessions and WAL positions


@pytest.fixture
async def session(nodes: Nodes) -> AsyncIterator[MetastoreClient]:
    """A session-consistent client whose nodes all return WAL positions."""
    nodes.primary.lsn = "0/300"
    nodes.fresh.lsn = "0/500"
    nodes.lagging.lsn = "0/100"
    async with nodes.client(consistency=Consistency.SESSION) as client:
        await wait_for_lag(client, nodes.fresh)
        yield client


async def test_session_reads_its_own_writes(session: MetastoreClient, nodes: Nodes) -> None:
    assert (await session.rpc.create_index(WRITE)).lsn == "0/300"
    assert await served_by(session) == {"fresh"}
    async with nodes.client() as other:
        await wait_for_lag(other, nodes.fresh)
        assert await served_by(other, min_lsn="0/300") == {"fresh"}
        assert await served_by(other, 40) == {"fresh", "lagging"}


async def test_session_reads_are_monotonic(session: MetastoreClient) -> None:
    seen = [(await session.rpc.index_metadata(REQUEST)).lsn or "" for _ in range(30)]
    assert seen == sorted(seen)
    assert seen[-1] == "0/500"
    stream = session.rpc.list_splits(pb.ListSplitsRequest(query_json="{}"))
    assert [message async for message in stream] == []
    assert stream.info is not None
    assert stream.info.lsn == "0/500"


async def test_session_uses_primary_after_write_without_lsn(
    session: MetastoreClient, nodes: Nodes
) -> None:
    nodes.primary.lsn = None
    await session.rpc.create_index(WRITE)
    assert await served_by(session) == {"primary"}
    # Replicas are used again once the primary returns a position that covers the write.
    nodes.primary.lsn = "0/300"
    assert await served_by(session) == {"primary", "fresh"}


@pytest.mark.parametrize("overrides", [{"timeline": 2}, {"cluster_identity": "new"}, {}])
async def test_session_does_not_wait_for_lost_write(
    session: MetastoreClient, nodes: Nodes, overrides: dict[str, Any]
) -> None:
    """The write is lost through a promotion, a dump and restore, or a switch to an older copy."""
    nodes.primary.lsn = "0/900"
    await session.rpc.create_index(WRITE)
    nodes.primary.lsn = "0/80"
    nodes.fresh.lsn = "0/80"
    nodes.primary.replication = reporting("0/80", in_recovery=False, **overrides)
    nodes.fresh.replication = reporting("0/80", **overrides)
    nodes.lagging.replication = reporting("0/70", **overrides)
    polls_before = nodes.primary.polls
    await session.wait_until(lambda _: nodes.primary.polls > polls_before + 2)
    assert (await session.rpc.index_metadata(REQUEST)).served_by == "primary"
    assert "x-metastore-min-lsn" not in nodes.primary.metadata[-1]
    await wait_for_lag(session, nodes.fresh)
    assert await served_by(session) == {"fresh"}


async def test_session_behind_router_recovers_on_next_write() -> None:
    """A router has no WAL position to poll, so only a write reveals a replaced database."""
    router = FakeNode(
        "router", role="metastore_router", replication=reporting("", database_reachable=False)
    )
    async with router, MetastoreClient(primaries=[router.address], allow_writes=True) as client:
        required = []
        for lsn in ("0/900", "0/80", "0/90"):
            router.lsn = lsn
            await client.rpc.create_index(WRITE)
            await client.rpc.index_metadata(REQUEST, consistency=Consistency.SESSION)
            required.append(router.metadata[-1]["x-metastore-min-lsn"])
    assert required == ["0/900", "0/80", "0/90"]


async def test_replica_is_not_ejected_for_being_behind(nodes: Nodes) -> None:
    behind = failing(errors.Unavailable("behind"))
    nodes.set_replica_handler(behind)
    nodes.lagging.replication = reporting("0/500")
    async with nodes.client(freshness_interval=0.25) as client:
        await wait_for_lag(client, nodes.fresh)
        await wait_for_lag(client, nodes.lagging)
        for _ in range(20):
            response = await client.rpc.index_metadata(REQUEST, min_lsn="0/700")
            assert (response.served_by, response.route) == ("primary", "fallback")
        # At most one replica per call waits for the position.
        assert nodes.fresh.calls.total() + nodes.lagging.calls.total() <= 20
    assert nodes.observer.ejected.call_count == 0
