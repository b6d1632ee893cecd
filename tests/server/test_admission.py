"""The queue for cached reads."""

from __future__ import annotations

import asyncio

import pytest

from proxy import errors
from proxy.roles import Role
from proxy.rpcs import RPCS
from proxy.server import admission
from proxy.telemetry.metrics import Metrics
from tests.support.waiting import until

RPC = RPCS["ListSplits"]


async def test_cache_queue_is_limited_in_length_and_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "MAX_ACTIVE_CACHE_READS", 1)
    monkeypatch.setattr(admission, "MAX_QUEUED_CACHE_READS", 1)
    limit = admission.CacheAdmission(Metrics(Role.READ_REPLICA))
    await limit.admit(RPC)

    queued = asyncio.create_task(limit.admit(RPC))
    await until(limit.has_waiters)
    with pytest.raises(errors.TooManyRequests):
        await limit.admit(RPC)
    limit.release()
    await queued

    monkeypatch.setattr(admission, "CACHE_QUEUE_TIMEOUT_SECONDS", 0.01)
    with pytest.raises(errors.TooManyRequests):
        await limit.admit(RPC)
    assert not limit.has_waiters()
