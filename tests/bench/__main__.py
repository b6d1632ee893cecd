"""How fast a node is beside the least that does the same work: `make bench`."""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from statistics import median

import psutil
import zstandard

from tests.bench import copies, corpus
from tests.bench.searches import Searches
from tests.bench.servers import Servers, open_servers
from tests.bench.table import Table

MIB = 1024 * 1024
CALLERS = 16
CALLS = 400
COPY = """
SELECT split_state, update_timestamp, publish_timestamp, create_timestamp, index_uid,
    delete_opstamp, split_metadata_json
FROM splits WHERE index_uid = $1 AND split_state = 'Published'
"""


async def measure(servers: Servers, table: Table) -> None:
    """Print what is promised, and what routing costs."""
    node, router, bare, client = servers.node, servers.router, servers.bare, servers.client

    firsts = []

    async def list_large() -> None:
        firsts.append(await node.list_splits(corpus.LARGE))

    await table.compare_times(
        "ListSplits of 100,000 / COPY of the rows",
        list_large,
        partial(servers.sql.copy_from_query, COPY, corpus.LARGE, output=_ignore),
        at_most=1.7,
    )
    table.add("first message of that list", median(firsts) * 1000, "ms", at_most=50)
    await table.compare_rates(
        "IndexMetadata: a node / a bare handler",
        CALLS,
        partial(_at_once, node.index_metadata),
        partial(_at_once, bare.index_metadata),
        at_least=0.75,
    )
    await table.compare_rates(
        "ListSplits of 10: a node / a bare handler",
        CALLS,
        partial(_at_once, lambda _: node.list_splits(corpus.SMALL)),
        partial(_at_once, lambda _: bare.list_splits(corpus.SMALL)),
        at_least=0.75,
    )
    await table.compare_rates(
        "IndexMetadata: through the router / direct",
        CALLS,
        partial(_at_once, router.index_metadata),
        partial(_at_once, node.index_metadata),
    )
    await table.compare_times(
        "ListSplits of 100,000: through the router / direct",
        partial(router.list_splits, corpus.LARGE),
        partial(node.list_splits, corpus.LARGE),
    )
    await table.compare_rates(
        "IndexMetadata: the routing client / a plain channel",
        CALLS,
        partial(
            _at_once, lambda number: client.rpc.index_metadata(corpus.metadata_request(number))
        ),
        partial(_at_once, node.index_metadata),
    )
    await table.compare_times(
        "ListIndexesMetadata of 10,000 / fetch, join and zstd",
        node.list_indexes_metadata,
        partial(_fetch_and_compress, servers),
    )


async def measure_memory(servers: Servers, table: Table) -> None:
    """Print what a list of 1,000,000 splits adds to the node's memory."""
    await corpus.add_splits(servers.sql, corpus.HUGE)
    memory = psutil.Process(servers.node_process.pid).memory_info
    before = most = memory().rss
    reading = asyncio.create_task(servers.node.list_splits(corpus.HUGE))
    while not reading.done():
        most = max(most, memory().rss)
        await asyncio.sleep(0.01)
    await reading
    title = "memory that a list of 1,000,000 adds to the node"
    table.add(title, (most - before) / MIB, "MiB", at_most=64)


async def _at_once(call: Callable[[int], Awaitable[object]]) -> None:
    """Make `CALLS` calls, from `CALLERS` callers; each call gets its number."""
    numbers = iter(range(CALLS))

    async def go_on() -> None:
        for number in numbers:
            await call(number)

    await asyncio.gather(*(go_on() for _ in range(CALLERS)))


async def _fetch_and_compress(servers: Servers) -> None:
    rows = await servers.sql.fetch("SELECT index_metadata_json FROM indexes")
    zstandard.ZstdCompressor(level=3).compress(f"[{','.join([row[0] for row in rows])}]".encode())


async def _ignore(_: bytes) -> None:
    """Take a part of a copy."""


async def main(rounds: int, *, with_memory: bool) -> int:
    """Run the benchmark; return 1 when a bound was missed."""
    started = time.monotonic()
    async with open_servers() as servers:
        print(f"ready after {time.monotonic() - started:.0f} s")
        table = Table(rounds)
        await measure(servers, table)
        await Searches(servers, table, rounds).measure()
        await copies.measure(servers, table, rounds)
        if with_memory:
            await measure_memory(servers, table)
    print(f"{time.monotonic() - started:.0f} s; missed: {', '.join(table.missed) or 'none'}")
    return int(bool(table.missed))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--without-memory", action="store_true", help="skip the list of 1,000,000")
    options = parser.parse_args()
    sys.exit(asyncio.run(main(options.rounds, with_memory=not options.without_memory)))
