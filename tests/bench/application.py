"""An application that `client-lists` runs with each release. It imports only the client.

It opens a client to the addresses in its arguments. It then reads commands from its input, each
with an index UID, and prints how many seconds the command took.
"""

from __future__ import annotations

import asyncio
import sys
import time

from proxy.client import MetastoreClient

TIMEOUT_SECONDS = 600


async def read(client: MetastoreClient, index: str) -> None:
    await client.get_index(index)


async def first_split(client: MetastoreClient, index: str) -> None:
    async with client.list_splits(index, states="Published", timeout=TIMEOUT_SECONDS) as splits:
        await anext(splits)


async def list_quickly(client: MetastoreClient, index: str) -> None:
    async for _ in client.list_splits(index, states="Published", timeout=TIMEOUT_SECONDS):
        pass


async def list_slowly(client: MetastoreClient, index: str) -> None:
    count = 0
    async for _ in client.list_splits(index, states="Published", timeout=TIMEOUT_SECONDS):
        count += 1
        if count % 1000 == 0:
            await asyncio.sleep(0.03)


COMMANDS = {
    "read": read,
    "first-split": first_split,
    "list-quickly": list_quickly,
    "list-slowly": list_slowly,
}


async def main(seeds: list[str]) -> None:
    async with MetastoreClient(seeds) as client:
        while line := await asyncio.to_thread(sys.stdin.readline):
            command, index = line.split()
            started = time.monotonic()
            await COMMANDS[command](client, index)
            print(time.monotonic() - started, flush=True)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:]))
