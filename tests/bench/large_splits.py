"""Memory and disk usage when every split has hundreds of tags."""

from __future__ import annotations

import asyncio
from typing import Final

from proxy.roles import Role
from tests.bench import corpus
from tests.bench.caller import Caller
from tests.bench.environment import Environment, wait_until_fresh
from tests.bench.measurement import MIB, disk_mib, peak_memory_mib
from tests.bench.report import Report
from tests.bench.sizes import sized
from tests.support.optional import present

SPLITS: Final = sized(19_000, smoke=190)
TAGS_PER_SPLIT: Final = 300
CONCURRENT_LISTS: Final = 20
SPLITS_PER_LIST: Final = sized(5000, smoke=50)

_JSON_BYTES: Final = """
SELECT (SELECT sum(octet_length(split_metadata_json)) FROM splits)
    + (SELECT sum(octet_length(index_metadata_json)) FROM indexes)
"""


async def run(environment: Environment, report: Report) -> None:
    """List large splits concurrently, from the cache and by SQL, and then mark them all."""
    seconds = SPLITS_PER_LIST * corpus.SPLIT_INTERVAL_SECONDS
    request = corpus.list_splits(corpus.LARGE_INDEX, corpus.FIRST_TIMESTAMP, seconds)
    async with environment.deploy(SPLITS, TAGS_PER_SPLIT) as deployment:
        primary = await deployment.start_node(Role.METASTORE)
        replica = await deployment.start_cached_replica()
        json_mib = await deployment.postgres.value(_JSON_BYTES, database=deployment.database) / MIB
        name = "Cache files vs. the JSON they hold"
        report.add_ratio(name, disk_mib(replica.data_dir), json_mib, "MiB", limit=1.5)

        for node in (primary, replica):
            async with Caller(node.address) as caller:
                await asyncio.gather(*(caller.drain(request) for _ in range(CONCURRENT_LISTS)))
        async with Caller(primary.address) as caller:
            split_ids = [corpus.split_id(number) for number in range(SPLITS)]
            await caller.mark_for_deletion(corpus.LARGE_INDEX, split_ids)
        await wait_until_fresh(replica)

        report.add(
            "Peak node memory, cached", peak_memory_mib(present(replica.pid)), "MiB", limit=170
        )
        report.add("Peak node memory, SQL", peak_memory_mib(present(primary.pid)), "MiB", limit=230)
