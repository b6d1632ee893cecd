"""`reopen-shards` saves every queue, or fails."""

from __future__ import annotations

import pytest

from proxy.cli.reopen import target
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from tests.support.documents import ULID_TEXT, delta, shard_ids, uid_message
from tests.support.indexers import (
    ADD_INDEX,
    LOGS,
    PUT_SHARD,
    SOURCE_ID,
    after,
    index_metadata,
    ingest_cluster,
)
from tests.support.local import address, local_config, running
from tests.support.plain import PlainClient
from tests.support.postgres import scratch_database
from tests.support.waiting import until

SUCCESS = "The database lists every queue"
ROWS = """
    SELECT array_agg(
        ARRAY[shard_id, leader_id, follower_id, shard_state::text, publish_position_inclusive]
        ORDER BY shard_id
    )
    FROM shards
"""


@pytest.fixture
async def cluster(migrated_database, monkeypatch):
    monkeypatch.setenv("QW_METASTORE_URI", migrated_database.primary_uri)
    async with ingest_cluster(migrated_database) as cluster:
        yield cluster


@pytest.fixture
def reopen(cluster, run):
    async def run_command(*options):
        result = await run("reopen-shards", "--node", address(cluster.replica), *options)
        assert (SUCCESS in result.out) <= (result.status == 0)
        for secret in ("hunter2", cluster.database.pair.password):
            assert secret not in result.out + result.err
        return result

    return run_command


@pytest.fixture
async def copy(pg, migrated_template, monkeypatch, cluster):
    """Another database with the same index, which the command's URI leads to."""
    async with scratch_database(pg, template=migrated_template) as database:
        await database.value(ADD_INDEX, LOGS, index_metadata(LOGS))
        monkeypatch.setenv("QW_METASTORE_URI", database.primary_uri)
        yield database


def table(output):
    return [line.split() for line in output.splitlines() if line.startswith("logs ")]


async def test_plan_changes_nothing_and_yes_repairs_each_row(cluster, reopen):
    other = await cluster.add_indexer("indexer-2")
    await cluster.put_shard("BEHIND", after(60))
    await cluster.put_shard("CURRENT", after(5))
    await cluster.put_shard("AHEAD", after(9))
    cluster.indexer.hold("BEHIND", published=100, queued=7)
    cluster.indexer.hold("CURRENT", published=5, queued=1)
    cluster.indexer.hold("AHEAD", published=5, queued=4)
    other.hold("NEW", published=0, queued=1200)
    other.hold("PUBLISHED", published=1, queued=0)
    other.hold("FINISHED", 0, 3, truncation_position_inclusive=f"~{after(3)}")
    before = await cluster.database.value(ROWS)
    expected = [
        ["logs", "BEHIND", "indexer-1", "behind", "7", "40"],
        ["logs", "NEW", "indexer-2", "missing", "1,200", "0"],
        ["logs", "PUBLISHED", "indexer-2", "missing", "0", "1"],
    ]

    status, out, _ = await reopen()
    assert (status, table(out)) == (0, expected)
    assert "Indexers:  indexer-1, indexer-2" in out
    assert "Nothing was changed" in out
    assert SUCCESS not in out
    assert await cluster.database.value(ROWS) == before

    status, out, err = await reopen("--yes")
    assert (status, table(out)) == (0, expected)
    assert SUCCESS in out
    assert "rpc=ReopenShards outcome=succeeded" in err
    repaired = [
        ["AHEAD", "indexer-1", None, "open", after(9)],
        ["BEHIND", "indexer-1", None, "open", after(100)],
        ["CURRENT", "indexer-1", None, "open", after(5)],
        ["NEW", "indexer-2", None, "closed", ""],
        ["PUBLISHED", "indexer-2", None, "closed", after(1)],
    ]
    assert await cluster.database.value(ROWS) == repaired

    status, out, _ = await reopen("--yes")
    assert (status, table(out)) == (0, [])
    assert SUCCESS in out
    assert await cluster.database.value(ROWS) == repaired


async def test_reopened_shard_is_published_without_a_gap(cluster, reopen):
    cluster.indexer.hold("A", published=50, queued=10)
    await reopen("--yes")
    index_uid = uid_message(LOGS)
    async with PlainClient(address(cluster.primary)) as client:
        acquire = pb.AcquireShardsRequest(
            index_uid=index_uid, source_id=SOURCE_ID, shard_ids=shard_ids("A"), publish_token="t"
        )
        response, _ = await client.call("AcquireShards", acquire)
        (shard,) = response.acquired_shards
        assert shard.publish_position_inclusive.position.decode() == after(50)
        publish = pb.PublishSplitsRequest(
            index_uid=index_uid,
            index_checkpoint_delta_json_opt=delta(SOURCE_ID, A=(after(50), after(60))),
            publish_token_opt="t",
        )
        await client.call("PublishSplits", publish)
    assert "publishes_lost" not in [item.code for item in cluster.primary.status.read().diagnostics]


@pytest.mark.parametrize("position", [after(200), f"~{after(70)}"])
async def test_row_that_advances_meanwhile_does_not_move_back(
    cluster, reopen, monkeypatch, position
):
    write = target.reopen

    async def publish_first(*arguments):
        await cluster.put_shard("A", position)
        await write(*arguments)

    monkeypatch.setattr(target, "reopen", publish_first)
    await cluster.put_shard("A", after(60))
    cluster.indexer.hold("A", published=100, queued=100)
    assert (await reopen("--yes")).status == 0
    assert await cluster.database.value(ROWS) == [["A", "indexer-1", None, "open", position]]


async def test_shard_that_finishes_meanwhile_is_not_reopened(cluster, reopen, monkeypatch):
    read = target.read_shards

    async def finish_first(database):
        cluster.indexer.queues.clear()
        return await read(database)

    monkeypatch.setattr(target, "read_shards", finish_first)
    cluster.indexer.hold("A", published=100, queued=100)
    assert (await reopen("--yes")).status == 0
    assert await cluster.database.value(ROWS) is None


async def test_replicated_queue_resumes_where_either_copy_starts(cluster, reopen):
    follower = await cluster.add_indexer("indexer-2")
    roles = {"leader_id": "indexer-1", "follower_id": "indexer-2"}
    cluster.indexer.hold("A", published=5, queued=10, type="primary", **roles)
    follower.hold("A", published=9, queued=6, type="replica", **roles)
    cluster.indexer.hold("B", 0, 3, truncation_position_inclusive=f"~{after(3)}", **roles)
    follower.hold("B", published=0, queued=3, type="replica", **roles)
    assert (await reopen("--yes")).status == 0
    row = ["A", "indexer-1", "indexer-2", "closed", after(9)]
    assert await cluster.database.value(ROWS) == [row]


@pytest.mark.parametrize("options", [(), ("--yes",)])
async def test_former_primary_database_is_refused(cluster, copy, reopen, options):
    """It has every row, so that its own plan is empty."""
    await copy.value(PUT_SHARD, LOGS, "A", "indexer-1", after(5))
    cluster.indexer.hold("A", published=5, queued=5)
    status, _, err = await reopen(*options)
    assert status == 1
    assert "primary node `primary` has other shards than" in err


async def test_database_that_quickwit_does_not_use_is_not_changed(cluster, copy, reopen):
    await cluster.put_shard("A", after(5))
    cluster.indexer.hold("A", published=5, queued=5)
    assert (await reopen("--yes")).status == 1
    assert await copy.value(ROWS) is None


async def test_rows_must_reach_the_primary_nodes(cluster, copy, reopen):
    """Two promoted standbys lack the same shard."""
    cluster.indexer.hold("A", published=5, queued=5)
    status, out, err = await reopen("--yes")
    assert status == 1
    assert "Reopened" not in out
    assert "primary node `primary` lacks 1 of them" in err


async def test_every_primary_node_must_use_the_database(cluster, copy, reopen):
    await cluster.put_shard("A", after(5))
    await cluster.add_primary("moved", copy.primary_uri)
    cluster.indexer.hold("A", published=5, queued=5)
    status, _, err = await reopen("--yes")
    assert status == 1
    assert "primary node `primary` has other shards than" in err


async def test_nothing_is_written_without_a_primary_node(cluster, reopen):
    cluster.indexer.hold("A", published=5, queued=5)
    await cluster.stop_primary()
    status, _, err = await reopen("--yes")
    assert status == 1
    assert "no primary node can confirm" in err
    assert await cluster.database.value(ROWS) is None


async def test_standby_is_refused(cluster, reopen, monkeypatch):
    monkeypatch.setenv("QW_METASTORE_URI", cluster.database.standby_uri)
    status, _, err = await reopen()
    assert status == 1
    assert "standby" in err


async def stop(indexer):
    await indexer.stop()


async def load_queues(indexer):
    indexer.status = "initializing"


async def lose_address(indexer):
    indexer.node_id = "another"


async def change_format(indexer):
    indexer.hold("B", 0, 1, index_uid="hunter2")


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        (stop, "gRPC call to 127.0.0.1:"),
        (load_queues, "it is still loading its queues"),
        (lose_address, "another node now has its address"),
        (change_format, "its response has an unknown format"),
    ],
)
async def test_absent_indexer_fails_the_command_but_the_others_are_saved(
    cluster, reopen, fault, reason
):
    await fault(await cluster.add_indexer("indexer-2"))
    assert (await reopen()).status == 1
    cluster.indexer.hold("A", published=0, queued=5)
    status, _, err = await reopen("--yes")
    assert status == 1
    assert f"error: indexer `indexer-2` has not listed its queues: {reason}" in err
    assert await cluster.database.value(ROWS) == [["A", "indexer-1", None, "closed", ""]]


async def test_queues_that_an_absent_indexer_has_announced_are_saved(cluster, reopen):
    """It waits for the control plane after a crash, and announces nothing meanwhile."""
    crashed = await cluster.add_indexer("indexer-2")
    await cluster.put_shard("KEPT", after(9), leader="indexer-2")
    cluster.indexer.announce("DELETED")
    cluster.indexer.announce_position("LOST", after(7))
    cluster.indexer.announce_position("FINISHED", f"~{after(1)}")
    crashed.announce_position("LOST", after(5))
    crashed.announce("LOST", "KEPT", "FINISHED")

    async def has_all_keys():
        members = await cluster.replica.components.membership.snapshot()
        return sum(":" in record.key for member in members for record in member.records) == 5

    await until(has_all_keys)
    await crashed.stop()
    await (await cluster.add_indexer("indexer-2")).stop()
    status, out, _ = await reopen("--yes")
    assert (status, table(out)) == (1, [["logs", "LOST", "indexer-2", "missing", "unknown", "7"]])
    assert await cluster.database.value(ROWS) == [
        ["KEPT", "indexer-2", None, "open", after(9)],
        ["LOST", "indexer-2", None, "closed", after(7)],
    ]


async def test_indexer_that_stops_during_the_command_is_absent(cluster, reopen, monkeypatch):
    read = target.read_shards

    async def stop_first(database):
        await cluster.indexer.stop()
        return await read(database)

    monkeypatch.setattr(target, "read_shards", stop_first)
    cluster.indexer.hold("A", published=0, queued=5)
    status, _, err = await reopen("--yes")
    assert status == 1
    assert "`indexer-1` has not listed its queues" in err


async def test_publish_during_the_command_is_no_loss(cluster, reopen, monkeypatch):
    read = target.read_shards

    async def publish_afterward(database):
        rows = await read(database)
        await cluster.put_shard("A", after(9))
        cluster.indexer.hold("A", published=9, queued=0)
        return rows

    monkeypatch.setattr(target, "read_shards", publish_afterward)
    await cluster.put_shard("A", after(5))
    cluster.indexer.hold("A", published=5, queued=4)
    cluster.indexer.hold("B", published=0, queued=1, source_id="other")
    status, out, _ = await reopen()
    assert (status, table(out)) == (0, [])


async def test_indexer_that_only_the_database_remembers_is_absent(cluster, reopen):
    await cluster.put_shard("A", leader="forgotten")
    await cluster.put_shard("B", f"~{after(1)}", leader="finished")
    status, _, err = await reopen("--yes")
    assert status == 1
    assert "`forgotten` has not listed its queues" in err
    assert "finished" not in err


async def test_restarted_and_decommissioned_indexers_are_not_absent(cluster, reopen):
    removed = await cluster.add_indexer("removed")
    removed.agent.set_keys({"ingester.status": "decommissioned"})
    membership = cluster.replica.components.membership
    await until(lambda: "ingester.status" in membership.view.get("removed").keys)
    await removed.stop()
    await cluster.indexer.stop()
    await cluster.add_indexer("indexer-1")
    status, out, _ = await reopen()
    assert status == 0
    assert "Indexers:  indexer-1\n" in out


async def test_queue_of_a_lost_index_or_source_fails_the_command(cluster, reopen):
    await cluster.add_index(f"sourceless:{ULID_TEXT}", "other")
    cluster.indexer.hold("A", published=0, queued=5)
    cluster.indexer.hold("B", 1, 2, index_uid=f"lost:{ULID_TEXT}")
    cluster.indexer.hold("C", 0, 3, index_uid=f"sourceless:{ULID_TEXT}")
    status, _, err = await reopen("--yes")
    assert status == 1
    assert f"`lost:{ULID_TEXT}` or its `_ingest-source`, so at least 2 queued" in err
    assert f"`sourceless:{ULID_TEXT}` or its `_ingest-source`, so at least 3 queued" in err
    assert await cluster.database.value(ROWS) == [["A", "indexer-1", None, "closed", ""]]


async def test_cluster_without_indexers_fails_the_command(migrated_database, run, monkeypatch):
    """A search-only node knows nothing about the queues."""
    monkeypatch.setenv("QW_METASTORE_URI", migrated_database.primary_uri)
    async with running(local_config("primary", Role.METASTORE, migrated_database)) as node:
        monkeypatch.setenv("QW_GRPC_LISTEN_PORT", str(node.grpc.port))
        status, out, err = await run("reopen-shards", "--yes")
    assert (status, SUCCESS in out) == (1, False)
    assert "gossip lists no indexer" in err


async def test_user_without_write_access_gets_the_cause(
    cluster, reopen, readonly_user, monkeypatch
):
    monkeypatch.setenv("QW_METASTORE_URI", cluster.database.uris_for(readonly_user)[0])
    cluster.indexer.hold("A", published=0, queued=5)
    status, _, err = await reopen("--yes")
    assert status == 1
    assert "permission denied for table shards" in err
