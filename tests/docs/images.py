"""Takes the pictures of the status page: `python -m tests.docs.images`, in four minutes.

Needs `chromium` and `pngquant`.
"""

from __future__ import annotations

import asyncio
import subprocess
import tempfile
from contextlib import suppress
from typing import Final

from proxy.client import MetastoreClient
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.status.traffic import HISTORY_LENGTH, SAMPLE_INTERVAL_SECONDS
from tests.docs.pages import ROOT
from tests.support.cluster import own_cluster

IMAGES: Final = ROOT / "docs" / "images"
# The size of each, and Chromium's number for the colours that its reader prefers.
PICTURES: Final = {
    "status-light": ("1000,530", 1),
    "status-dark": ("1000,530", 0),
    "status-narrow": ("390,900", 1),
}
LAG: Final = 30


def take(name: str, url: str) -> None:
    """Save the picture of a page."""
    size, colours = PICTURES[name]
    path = IMAGES / f"{name}.png"
    with tempfile.TemporaryDirectory() as profile:
        options = (
            *("--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars"),
            *("--disable-background-networking", f"--user-data-dir={profile}"),
            *(f"--blink-settings=preferredColorScheme={colours}", "--virtual-time-budget=1500"),
            *(f"--window-size={size}", f"--screenshot={path}"),
        )
        subprocess.run(["chromium", *options, url], check=True, capture_output=True, timeout=60)
    subprocess.run(["pngquant", "--force", "--output", path, "64", path], check=True)


async def read(address: str) -> None:
    """Call a router as a cluster at work does, until cancelled."""
    async with MetastoreClient(primaries=[address]) as client:
        while True:
            for _ in range(12):
                await client.rpc.index_metadata(pb.IndexMetadataRequest(index_id="web-logs"))
                await asyncio.sleep(0.03)
            await client.rpc.list_index_templates(pb.ListIndexTemplatesRequest())


async def main() -> None:
    """Show a router whose second replica has stopped to replay."""
    async with own_cluster(standbys=2, cluster_id="logs") as cluster:
        cluster.add_metastore()
        for _ in range(2):
            cluster.add_replica()
        router = cluster.add_router({"max_lag": "10s"})
        await cluster.start()
        async with cluster.client() as client:
            await cluster.create_index(client)
        reads = asyncio.create_task(read(router.address))
        await asyncio.sleep(SAMPLE_INTERVAL_SECONDS * HISTORY_LENGTH - LAG)
        await cluster.pair.standbys[1].execute("SELECT pg_wal_replay_pause()")
        await asyncio.sleep(LAG)
        for name in PICTURES:
            await asyncio.to_thread(take, name, router.rest_url)
        reads.cancel()
        with suppress(asyncio.CancelledError):
            await reads


if __name__ == "__main__":
    asyncio.run(main())
