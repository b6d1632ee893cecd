"""Limits on gRPC requests that never finish arriving."""

from __future__ import annotations

import asyncio
import itertools

import grpc
import pytest

from proxy.server import uploads
from proxy.server.grpc_server import REFLECTION_V1
from tests.server.support import bare_server
from tests.support.waiting import until

CHECK = "/grpc.health.v1.Health/Check"


@pytest.mark.parametrize(
    "path", [CHECK, "/grpc.health.v1.Health/Watch", f"/{REFLECTION_V1}/ServerReflectionInfo"]
)
async def test_unfinished_request_times_out(monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.setattr(uploads, "UPLOAD_TIMEOUT_SECONDS", 0.1)
    async with bare_server() as (_, channel):
        call = channel.stream_stream(path)(timeout=10)
        assert "did not arrive within 0.1 s" in await call.details()


async def test_call_without_a_message_is_rejected() -> None:
    async with bare_server() as (_, channel):
        call = channel.stream_stream(CHECK)(iter(()), timeout=10)
        assert await call.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_memory_growth_aborts_all_but_the_oldest_uploads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sizes = itertools.count(step=uploads.MAX_MEMORY_GROWTH_BYTES)
    monkeypatch.setattr(uploads, "resident_bytes", lambda: next(sizes))
    async with bare_server() as (_, channel):
        calls = [channel.stream_stream(CHECK)(timeout=30) for _ in range(10)]
        await until(lambda: sum(not call.done() for call in calls) == uploads.EXEMPT_UPLOADS)
        for call in calls:
            if not call.done():
                await call.write(b"")
                await call.read()
        codes = await asyncio.gather(*(call.code() for call in calls))
    assert codes.count(grpc.StatusCode.OK) == uploads.EXEMPT_UPLOADS
    assert set(codes) == {grpc.StatusCode.OK, grpc.StatusCode.RESOURCE_EXHAUSTED}
