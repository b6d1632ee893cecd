"""Delays a method of the code under test, to provoke a race."""

from __future__ import annotations

import asyncio

import pytest


def hold(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> asyncio.Event:
    """Make an asynchronous method wait until the returned event is set."""
    may_run = asyncio.Event()
    method = getattr(owner, name)

    async def wait_and_run(*arguments: object) -> object:
        await may_run.wait()
        return await method(*arguments)

    monkeypatch.setattr(owner, name, wait_and_run)
    return may_run
