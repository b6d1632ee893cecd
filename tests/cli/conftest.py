"""Running subcommands in the process of the tests, as `main` does."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator

import pytest

from proxy.__main__ import main

Run = Callable[..., Awaitable[tuple[int, str, str]]]


@pytest.fixture(autouse=True)
def clean_process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let no variable of the caller's reach a command, and none of its logging the next test."""
    for name in [name for name in os.environ if name.startswith("QW_")]:
        monkeypatch.delenv(name)
    # What is frozen is never collected, so its leaks would not show.
    monkeypatch.setattr("gc.freeze", lambda: None)
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run a command line; return its status and what it wrote to standard output and error."""

    async def run_command(*arguments: str) -> tuple[int, str, str]:
        # One event loop for all of gRPC in this process, as the library wants it.
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(
            asyncio, "run", lambda main: asyncio.run_coroutine_threadsafe(main, loop).result()
        )
        capsys.readouterr()
        status = await asyncio.to_thread(main, arguments)
        return status, *capsys.readouterr()

    return run_command
