"""The database CPU that sync uses on data that is expensive to compare."""

from __future__ import annotations

import asyncio
import time
from typing import Final

from proxy.roles import Role
from tests.bench import corpus
from tests.bench.cache_sync import MAX_SYNC_CPU_PERCENT, Writer
from tests.bench.caller import Caller
from tests.bench.environment import Environment
from tests.bench.report import Report, console
from tests.bench.sizes import sized

# No other suite uses a corpus of this size, so this one can modify it.
SPLITS: Final = sized(150_000, smoke=1500)
FUTURE_SPLITS: Final = sized(30_000, smoke=300)
# Two whole periods of routine reconciliations.
DURATION_SECONDS: Final = sized(120, smoke=2)
DELETE_INTERVAL_SECONDS: Final = 2

# Retention has marked most of the large index, and an import has dated the rest in the future.
_SKEW: Final = """
UPDATE splits SET
    split_state = CASE WHEN split_id < $2 THEN split_state ELSE 'MarkedForDeletion' END,
    update_timestamp = CASE WHEN split_id < $2 THEN '2999-01-01' ELSE update_timestamp END
WHERE index_uid = $1
"""
_DELETE: Final = "DELETE FROM splits WHERE index_uid = $1 AND split_id = $2"


async def run(environment: Environment, report: Report) -> None:
    """Sync under the usual writes, while manual deletes make every reconciliation need a repair."""
    async with (
        environment.deploy(SPLITS) as deployment,
        deployment.postgres.connection(deployment.database) as connection,
    ):
        await connection.execute(_SKEW, corpus.LARGE_INDEX, corpus.split_id(FUTURE_SPLITS))
        await connection.execute("VACUUM ANALYZE splits")
        primary = await deployment.start_node(Role.METASTORE)
        replica = await deployment.start_cached_replica()
        async with Caller(primary.address) as caller, Writer(caller, SPLITS).running():
            cpu_before = deployment.database_cpu_seconds(replica)
            started = time.monotonic()
            with console.status("Observing sync"):
                for number in range(DURATION_SECONDS // DELETE_INTERVAL_SECONDS):
                    await connection.execute(_DELETE, corpus.LARGE_INDEX, corpus.split_id(number))
                    await asyncio.sleep(DELETE_INTERVAL_SECONDS)
            cpu_seconds = deployment.database_cpu_seconds(replica) - cpu_before
            cpu_percent = 100 * cpu_seconds / (time.monotonic() - started)
        report.add(
            "Database CPU for sync of skewed data, of one core",
            cpu_percent,
            "%",
            limit=MAX_SYNC_CPU_PERCENT,
        )
