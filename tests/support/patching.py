"""Delays a method or fails a system call, to provoke a race or a storage fault."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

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


@contextmanager
def failing(name: str, path: Path, error_number: int) -> Iterator[None]:
    """Make a function of `os` fail for a path and anything below it. This also stops root."""
    function = getattr(os, name)

    def fail_or_run(target: object, *arguments: Any, **options: Any) -> object:
        if isinstance(target, str | Path) and Path(target).is_relative_to(path):
            raise OSError(error_number, os.strerror(error_number), str(target))
        return function(target, *arguments, **options)

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(os, name, fail_or_run)
        yield
