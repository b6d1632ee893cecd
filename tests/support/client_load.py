"""Steady reads and writes through the routing client.

This also runs in a pod, so it may not import from `tests`. There, its arguments are an address and
an index ID, and it prints one JSON line per call until `STOP_FILE` exists.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from proxy.client import Consistency, MetastoreClient, MetastoreError
from proxy.ids import index_uid_message
from proxy.proto.quickwit.metastore_pb2 import DeleteQuery

STOP_FILE = Path("/tmp/stop-client-load")


class Outcome(msgspec.Struct):
    """The result of one call."""

    number: int
    is_write: bool
    seconds: float
    error: str | None


async def run_load(
    client: MetastoreClient,
    index_id: str,
    rate: float,
    on_outcome: Callable[[Outcome], object],
    should_stop: Callable[[], bool],
) -> None:
    """Start `rate` reads and as many writes per second, even if earlier ones hang.

    A write creates a delete task whose `end_timestamp` is its number. Applying it twice would
    create two.
    """
    uid = index_uid_message((await client.get_index(index_id)).uid)

    async def record(number: int, call: Awaitable[object], *, is_write: bool) -> None:
        started = time.monotonic()
        error = None
        try:
            await call
        except MetastoreError as failure:
            error = str(failure)
        on_outcome(Outcome(number, is_write, time.monotonic() - started, error))

    number = 0
    async with asyncio.TaskGroup() as calls:
        while not should_stop():
            number += 1
            query = DeleteQuery(
                index_uid=uid, query_ast='{"type": "match_none"}', end_timestamp=number
            )
            calls.create_task(record(number, client.rpc.create_delete_task(query), is_write=True))
            calls.create_task(record(number, client.get_index(index_id), is_write=False))
            await asyncio.sleep(1 / rate)


async def main(address: str, index_id: str) -> None:
    def show(outcome: Outcome) -> None:
        sys.stdout.buffer.write(msgspec.json.encode(outcome) + b"\n")

    async with MetastoreClient(
        address, allow_writes=True, consistency=Consistency.EVENTUAL
    ) as client:
        await run_load(client, index_id, 10, show, STOP_FILE.exists)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
