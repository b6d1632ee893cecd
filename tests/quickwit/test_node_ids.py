"""How Quickwit reacts to a node ID that is duplicated or changed."""

from __future__ import annotations

import socket
from contextlib import suppress

import pytest

from tests.quickwit.conftest import QuickwitLauncher
from tests.quickwit.workload import INDEX_CONFIG, INDEX_ID, search_numbers
from tests.support.cluster import DATABASE, Cluster
from tests.support.endpoints import read_text, wait_for_text
from tests.support.quickwit import QuickwitError, QuickwitProcess
from tests.support.waiting import until


async def start_quickwit(
    cluster: Cluster, quickwit: QuickwitLauncher, node_id: str = "quickwit"
) -> QuickwitProcess:
    """Start a node with all services and one document."""
    services = ("metastore", "control_plane", "indexer", "searcher")
    uri = cluster.pair.primary_uri(DATABASE)
    node = await quickwit.start(cluster, *services, node_id=node_id, metastore_uri=uri)
    await node.request("POST", "/api/v1/indexes", json=INDEX_CONFIG)
    document = {"number": 1, "timestamp": 1_800_000_000}
    await node.request("POST", f"/api/v1/{INDEX_ID}/ingest?commit=force", json=document)
    return node


async def can_search(node: QuickwitProcess) -> bool:
    with suppress(QuickwitError):
        return set(await search_numbers(node)) == {1}
    return False


async def wait_for_log(node: QuickwitProcess, text: str) -> None:
    await until(lambda: text in node.log_path.read_text(), node.log_tail, timeout=90)


async def test_default_id_does_not_evict_quickwit_on_the_same_host(
    cluster: Cluster, quickwit: QuickwitLauncher
) -> None:
    replica = cluster.add_replica()
    del replica.variables["QW_NODE_ID"]
    # This is Quickwit's default.
    existing = await start_quickwit(cluster, quickwit, socket.gethostname().partition(".")[0])
    await cluster.start()
    await wait_for_text(replica, "/status.txt", "Quickwit's metastore responds")
    assert await can_search(existing)
    assert "duplicate_node_id" not in await read_text(replica, "/status.json")


async def test_evicted_node_needs_the_restart_that_the_status_advises(
    cluster: Cluster, quickwit: QuickwitLauncher
) -> None:
    replica = cluster.add_replica()
    replica.variables["QW_NODE_ID"] = "quickwit"
    existing = await start_quickwit(cluster, quickwit)
    replica.start()
    await wait_for_log(existing, "removing node `quickwit` from searcher pool")
    await wait_for_text(replica, "/status.json", "restart the evicted node")

    await replica.terminate()
    del replica.variables["QW_NODE_ID"]
    replica.start()
    await wait_for_log(existing, "node `quickwit` has left the cluster")
    assert not await can_search(existing)
    await existing.kill()
    existing.start()
    await until(lambda: can_search(existing), existing.log_tail, timeout=90)


@pytest.mark.parametrize("is_graceful", [True, False], ids=["stopped gracefully", "killed"])
async def test_changing_an_id_needs_a_graceful_stop(
    cluster: Cluster, quickwit: QuickwitLauncher, is_graceful: bool
) -> None:
    """Quickwit keys its connections by address, and drops one when a ready member expires."""
    replica = cluster.add_replica()
    await start_quickwit(cluster, quickwit)
    await cluster.start()
    # With Quickwit's default interval, the old ID outlasts the restart.
    searcher = await quickwit.start_searcher(cluster, gossip_interval_ms=1000)
    await until(lambda: can_search(searcher))

    if is_graceful:
        await replica.terminate()
    else:
        replica.kill()
    replica.variables["QW_NODE_ID"] = "renamed"
    replica.start()
    await wait_for_log(searcher, "adding node `renamed`")
    await wait_for_log(searcher, f"node `{replica.node_id}` has left the cluster")
    if not is_graceful:
        await wait_for_log(searcher, f"removing node `{replica.node_id}`")
        assert not await can_search(searcher)
        await replica.terminate()
        await cluster.start()
        await until(lambda: can_search(searcher), searcher.log_tail, timeout=90)
    assert await can_search(searcher)
