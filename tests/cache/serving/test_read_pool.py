"""How the read pool shares the event loop between long transfers and other work."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pytest

from proxy.cache.serving.connections import ReadPool


async def test_bulk_transfers_leave_most_loop_iterations_to_other_work(tmp_path: Path) -> None:
    path = tmp_path / "cache.sqlite"
    sqlite3.connect(path).close()
    iteration = 0
    step_iterations: list[int] = []

    async def transfer(pool: ReadPool) -> None:
        for _ in range(5):
            await pool.run_bulk(lambda _connection: step_iterations.append(iteration))

    with closing(ReadPool(path, lambda error: pytest.fail(str(error)))) as pool:
        transfers = asyncio.gather(*(transfer(pool) for _ in range(8)))
        while not transfers.done():
            iteration += 1
            await asyncio.sleep(0)
        await transfers

    assert len(step_iterations) == 40
    assert min(later - earlier for earlier, later in pairwise(step_iterations)) >= 4
