"""What the local copy of a replica node costs, and what it saves."""

from __future__ import annotations

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import fmean, quantiles

from proxy.cli.demo.processes import scratch_directory
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.bench import corpus
from tests.bench.searches import LAST_HOUR, MIDDLE
from tests.bench.servers import Server, Servers
from tests.bench.table import Table
from tests.support.cluster import cluster_of
from tests.support.documents import compact, split_metadata, uid_message
from tests.support.waiting import until

CALLS = 40
# Seconds for which the database is watched.
WATCHED = 20.0
SETTINGS = {"gossip": False, "probe_interval": "1s"}
BACKEND = "SELECT pid, now() FROM pg_stat_activity WHERE application_name = 'metastore-proxy-cache'"
USED = """
SELECT count(*) FROM pg_stat_activity
WHERE application_name = 'quickwit-metastore' AND query_start > $1 AND query ~ 'splits|indexes'
"""


async def measure(servers: Servers, table: Table, rounds: int) -> None:
    """Compare two replica nodes on the one server there is, with a copy and without one."""
    async with AsyncExitStack() as stack:
        pair = servers.postgres.pair
        # For them the primary is the standby that they read from.
        pair.servers[1] = pair.primary
        cluster = await stack.enter_async_context(cluster_of(pair, scratch_directory()))
        pids, nodes = [], []
        for has_copy in (False, True):
            started = time.monotonic()
            process = cluster.add_replica(proxy={"cache": {"enabled": has_copy}, **SETTINGS})
            process.start()
            await process.wait_ready()
            nodes.insert(0, Server(process.address))
            pids.insert(0, process.pid)
            stack.push_async_callback(nodes[0].channel.close)
        while not await nodes[0].is_copy():  # noqa: ASYNC110 - in another process
            await asyncio.sleep(0.1)
        table.add("from a node's start to its copy", time.monotonic() - started, "s", at_most=10)

        for title, hour in (("the last hour", LAST_HOUR), ("an hour in the middle", MIDDLE)):
            costs: list[list[float]] = [[], []]
            for _ in range(rounds):
                for pid, node, found in zip(pids, nodes, costs, strict=True):
                    before = _processor_time(pid)
                    for _ in range(CALLS):
                        await node.list_splits(corpus.LARGE, hour)
                    found.append((_processor_time(pid) - before) / CALLS * 1000)
            line = f"node, {title}: from the copy / by SQL"
            table.compare(line, [*map(fmean, costs)], "ms", at_most=0.6)

        backend, since = await servers.sql.fetchrow(BACKEND)
        started, before = time.monotonic(), _processor_time(backend)
        for number in range(1000):
            await nodes[0].index_metadata(number)
            await nodes[0].list_splits(corpus.LARGE, MIDDLE)
        used = await servers.sql.fetchval(USED, since)
        table.add("database connections that 1,000 searches use", used, "", at_most=0)
        await asyncio.sleep(started + WATCHED - time.monotonic())
        share = (_processor_time(backend) - before) / (time.monotonic() - started) * 100
        table.add("database, followed by a copy", share, "% of a core", at_most=1)

        async with asyncio.TaskGroup() as tasks:
            delays = []
            for number in range(round(10 * WATCHED)):
                delays.append(tasks.create_task(_publish(servers, nodes[0], number)))
                await asyncio.sleep(0.1)
        slow = quantiles((delay.result() for delay in delays), n=100)[-1]
        table.add("99% of 100 new splits a second are listed after", slow, "s", at_most=0.5)


async def _publish(servers: Servers, node: Server, number: int) -> float:
    """Publish ten splits in an hour of their own; return the seconds until a node lists them."""
    uid, hour = uid_message(corpus.LARGE), 2 * corpus.PERIOD + 7200 * number
    ids = [f"new-{number}-{one}" for one in range(10)]
    splits = compact([split_metadata(one, time_range={"start": hour, "end": hour}) for one in ids])
    await servers.client.rpc.stage_splits(
        pb.StageSplitsRequest(index_uid=uid, split_metadata_list_serialized_json=splits)
    )
    await servers.client.rpc.publish_splits(
        pb.PublishSplitsRequest(index_uid=uid, staged_split_ids=ids)
    )
    published = time.monotonic()
    await until(lambda: node.list_splits(corpus.LARGE, hour))
    return time.monotonic() - published


def _processor_time(pid: int | None) -> float:
    """Return the processor time of a process with all of its threads, in seconds."""
    tasks = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(task.read_text().split()[0]) for task in tasks) / 1e9
