"""Database connections while DNS lookups hang."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from typing import Any

import pytest

from proxy import errors, event_loop
from proxy.config import PoolSettings
from tests.postgres.support import (
    database_at,
)
from tests.support.processes import PostgresPair


async def test_hung_lookups_block_neither_the_executor_nor_shutdown(
    pg: PostgresPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve = socket.getaddrinfo
    dns_is_back = threading.Event()
    hung_threads = []

    def getaddrinfo(host: str, *args: Any, **kwargs: Any) -> Any:
        if host == "hung.test":
            hung_threads.append(threading.current_thread())
            dns_is_back.wait()
        return resolve("127.0.0.1", *args, **kwargs)

    async def connect_during_outage() -> None:
        uri = f"{pg.primary_uri()}?sslmode=disable"
        database = database_at(f"{uri}&host=hung.test", PoolSettings(acquire_timeout=0.2))
        attempts = [database.connect() for _ in range(40)]
        results = await asyncio.gather(*attempts, return_exceptions=True)
        assert all(isinstance(result, errors.Connection) for result in results)
        await asyncio.to_thread(time.monotonic)
        await database_at(f"{uri}&host=working.test").connector.check_login()

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    try:
        async with asyncio.timeout(10):
            await asyncio.to_thread(event_loop.run, connect_during_outage())
        assert [thread.daemon for thread in hung_threads] == [True]
    finally:
        dns_is_back.set()
