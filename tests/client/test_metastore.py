"""The typed client against nodes on a real database: one address, documents, and who answered."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
from mypy import api as mypy

from proxy.client import (
    ClientOptions,
    InvalidArgument,
    MetastoreClient,
    NotFound,
    Unavailable,
)
from proxy.node.lifecycle import Node
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.routing.backends import BackendRole, BackendStatus
from tests.docs.pages import PAGES, blocks
from tests.support.documents import CREATED, compact, index_config
from tests.support.local import address, fill, local_config, running
from tests.support.plain import PlainClient
from tests.support.postgres import Scratch, scratch_database
from tests.support.processes import PostgresPair
from tests.support.waiting import until

IMPATIENT = ClientOptions(connect_timeout=0.1, settle_timeout=5.0)
CREATE = pb.CreateIndexRequest(index_config_json=compact(index_config("web-logs")))


class Cluster(NamedTuple):
    """A node on the primary and one on the standby, with the data of `fill`."""

    database: Scratch
    primary: Node
    replica: Node


def are_both_known(found: Collection[BackendStatus]) -> bool:
    """Return whether a client can use both nodes, and knows how old the replica's data is."""
    return len(found) == 2 and all(
        one.reason == "eligible" and (one.lag is not None or one.role is BackendRole.PRIMARY)
        for one in found
    )


@pytest.fixture(scope="module")
async def cluster(pg: PostgresPair, migrated_template: str) -> AsyncIterator[Cluster]:
    async with (
        scratch_database(pg, template=migrated_template) as database,
        running(local_config("metastore-1", Role.METASTORE, database)) as primary,
    ):
        await fill(primary)
        await pg.wait_caught_up()
        config = local_config("replica-1", Role.READ_REPLICA, database, primary)
        async with running(config) as replica:
            yield Cluster(database, primary, replica)


@pytest.fixture
async def metastore(cluster: Cluster) -> AsyncIterator[MetastoreClient]:
    """A client that was given the replica's address alone."""
    async with MetastoreClient(address(cluster.replica)) as client:
        assert (await client.primary()).node_id == "metastore-1"
        await client.wait_until(are_both_known)
        yield client


# Documents


async def test_documents_have_their_common_fields_and_all_others(
    metastore: MetastoreClient,
) -> None:
    (index,) = await metastore.list_indexes("hdfs-*", "-web-*")
    assert (index.id, index.uri) == ("hdfs-logs", "s3://acme-indexes/web-logs")
    assert index.json["index_config"]["index_id"] == "hdfs-logs"
    assert await metastore.get_index(index.uid) == await metastore.get_index("hdfs-logs") == index
    (source,) = await metastore.list_sources("hdfs-logs")
    assert (source.source_id, source.source_type, source.enabled) == ("kafka-a", "kafka", True)
    assert source.json["params"]["topic"] == "orders"
    (task,) = await metastore.list_delete_tasks("hdfs-logs")
    assert (task.index_uid, task.query_ast) == (index.uid, {"type": "match_all"})
    assert await metastore.list_delete_tasks(index.uid, after_opstamp=task.opstamp) == []
    (template,) = await metastore.list_index_templates()
    assert (template.template_id, template.index_id_patterns) == ("hdfs", ("hdfs-*",))
    assert await metastore.list_indexes("web-*") == []
    with pytest.raises(AttributeError, match="immutable"):
        index.uid = ""  # type: ignore[misc]


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ({}, "012"),
        ({"states": ["Published"]}, "01"),
        ({"time_range": (CREATED + 60, None)}, "12"),
        ({"time_range": (None, datetime.fromtimestamp(CREATED + 60, UTC))}, "0"),
        ({"time_range": (None, datetime.fromtimestamp(CREATED + 60.5, UTC))}, "01"),
        ({"tags": ["tenant:0"]}, "02"),
        ({"tags": ["tenant:0", "tenant:1"]}, ""),
        ({"node_id": "indexer-1"}, "1"),
        ({"sort_by": "IndexUid", "limit": 2}, "01"),
    ],
)
async def test_splits_meet_all_conditions(
    metastore: MetastoreClient, conditions: Any, expected: str
) -> None:
    found = [split async for split in metastore.list_splits("hdfs-logs", **conditions)]
    assert sorted(split.split_id for split in found) == [f"split-{number}" for number in expected]
    assert all(split.num_docs == 100 * int(split.split_id[-1]) for split in found)


# Who answered


async def test_answers_and_errors_say_who_spoke(metastore: MetastoreClient) -> None:
    splits = metastore.list_splits("hdfs-logs")
    (split, *_) = [split async for split in splits]
    nothing = await metastore.list_indexes("no-such-*")
    for served in (split.info, splits.info, nothing.info):
        assert served is not None
        assert (served.served_by, served.route) == ("replica-1", "replica")
    tasks = await metastore.list_delete_tasks("hdfs-logs")
    assert (tasks.info.served_by, tasks.info.route) == ("metastore-1", "primary")
    tasks = await metastore.list_delete_tasks("hdfs-logs", allow_replica=True)
    assert tasks.info.served_by == "replica-1"

    with pytest.raises(NotFound) as caught:
        await metastore.get_index("no-such-index", max_lag=60.0)
    error = caught.value
    assert (error.served_by, error.route) == ("replica-1", "replica")
    assert error.lag is not None
    with pytest.raises(InvalidArgument, match="`max_lag` must be seconds") as refused:
        await metastore.get_index("hdfs-logs", max_lag=-1.0)
    assert (refused.value.served_by, refused.value.lag) == ("", None)


async def test_a_router_takes_all_calls_says_who_spoke_and_names_a_primary_that_it_reaches(
    cluster: Cluster,
) -> None:
    config = local_config("router-1", Role.ROUTER, None, cluster.primary, discovery="gossip")
    async with running(config) as router, PlainClient(address(router)) as client:
        assert router.client is not None
        await router.client.wait_until(are_both_known)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await client.call("IndexMetadata", pb.IndexMetadataRequest(index_id="no-such-index"))
        facts = dict(caught.value.trailing_metadata() or ())
        assert facts["x-metastore-served-by"] == "replica-1"
        assert facts["x-metastore-route"] == "replica"
        assert float(facts["x-metastore-lag"]) < 60.0

        async with MetastoreClient(address(router)) as metastore:
            assert (await metastore.primary()).node_id == "metastore-1"
            index = await metastore.get_index("hdfs-logs")
            tasks = await metastore.list_delete_tasks("hdfs-logs")
            assert (index.info.served_by, tasks.info.served_by) == ("replica-1", "metastore-1")
            assert [backend.address for backend in metastore.backends()] == [address(router)]

        assert [one.node_id for one in (await client.cluster_info()).primaries] == ["metastore-1"]
        # Gossip still has it for ready.
        await router.client.close()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await client.cluster_info()
        reason = "no primary is known: `metastore-1`: this node cannot reach it"
        assert reason in str(caught.value.details())


# The way to the primary


async def test_a_node_without_gossip_asks_those_that_it_was_told_of_and_no_web_proxy(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:9")
    told = (address(cluster.primary),)
    config = local_config(
        "replica-2", Role.READ_REPLICA, cluster.database, gossip=False, primary=told
    )
    async with running(config) as node, MetastoreClient(address(node)) as client:
        assert (await client.primary()).node_id == "metastore-1"


async def test_one_address_is_enough_while_the_primary_moves(cluster: Cluster) -> None:
    database = cluster.database
    first = local_config("metastore-a", Role.METASTORE, database)
    async with AsyncExitStack() as nodes:
        old = await nodes.enter_async_context(running(first))
        config = local_config("replica-a", Role.READ_REPLICA, database, old)
        replica = await nodes.enter_async_context(running(config))
        metastore = MetastoreClient(address(replica), allow_writes=True)
        await nodes.enter_async_context(metastore)
        assert (await metastore.primary()).address == address(old)

        async def read() -> int:
            """Read as the example of the documentation does, until the task is cancelled."""
            rounds = 0
            while not moved.is_set():
                for index in await metastore.list_indexes("hdfs-*"):
                    splits = metastore.list_splits(index.uid, states=["Published"])
                    assert [split.num_docs async for split in splits] == [0, 100]
                rounds += 1
            return rounds

        moved = asyncio.Event()
        reading = asyncio.create_task(read())
        config = local_config("metastore-b", Role.METASTORE, database, replica)
        new = await nodes.enter_async_context(running(config))
        await old.close()

        async def has_moved() -> bool:
            return (await metastore.primary()).node_id == "metastore-b"

        await until(has_moved)
        created = await metastore.rpc.create_index(CREATE)
        assert created.served_by == "metastore-b"
        moved.set()
        assert await reading > 0
        assert address(new) in {backend.address for backend in metastore.backends()}


async def test_the_other_replicas_are_found_while_the_primarys_node_is_down(
    cluster: Cluster,
) -> None:
    database = cluster.database
    config = local_config("replica-b", Role.READ_REPLICA, database)
    async with running(config) as other, AsyncExitStack() as nodes:
        config = local_config("replica-c", Role.READ_REPLICA, database, other)
        named = await nodes.enter_async_context(running(config))
        async with MetastoreClient(address(named)) as metastore:
            await metastore.wait_until(lambda found: sum(one.is_serving for one in found) == 2)
            await nodes.aclose()
            assert (await metastore.get_index("hdfs-logs")).info.served_by == "replica-b"


async def test_without_a_primary_an_error_says_why(cluster: Cluster) -> None:
    config = local_config("replica-alone", Role.READ_REPLICA, cluster.database)
    async with running(config) as replica:
        async with MetastoreClient(
            address(replica), allow_writes=True, options=IMPATIENT
        ) as metastore:
            assert [index.id for index in await metastore.list_indexes()] != []
            with pytest.raises(Unavailable, match="no primary is known: no other member of"):
                await metastore.rpc.create_index(CREATE)
        async with PlainClient(address(replica)) as client:
            with pytest.raises(grpc.aio.AioRpcError, match="no primary is known: no other member"):
                await client.call("CreateIndex", CREATE)


async def test_a_wrong_port_is_told_in_words_that_help(cluster: Cluster) -> None:
    for port, words in (
        (cluster.replica.http.port, "this is its HTTP port; name the gRPC port"),
        (1, "connection refused; see that a node runs there, and that"),
    ):
        async with MetastoreClient(f"127.0.0.1:{port}", options=IMPATIENT) as metastore:
            with pytest.raises(Unavailable, match=words):
                await metastore.list_indexes()
    with pytest.raises(ValueError, match="name at least one"):
        MetastoreClient()


# Types


def test_types_are_right_in_all_examples(tmp_path: Path) -> None:
    texts = [b.text for page in PAGES for b in blocks(page) if b.language == "python"]
    assert texts
    docstrings = {inspect.getdoc(method) or "" for method in vars(MetastoreClient).values()}
    examples = [text.partition("::\n\n")[2] for text in docstrings if "::\n" in text]
    assert len(examples) == 7
    head = "from proxy.client import MetastoreClient\n"
    texts += [f"{head}async def f(metastore: MetastoreClient) -> None:\n{e}" for e in examples]
    programs = [tmp_path / f"example_{number}.py" for number, _ in enumerate(texts)]
    for file, text in zip(programs, texts, strict=True):
        file.write_text(text)
    said, _, status = mypy.run(["--strict", *map(str, programs)])
    assert status == 0, said
