"""Workarounds for using grpc.aio from several threads and processes.

grpc.aio has one poller thread per process. It serves all event loops, and runs until the last
channel has been garbage collected. gRPC's other threads then exit in the background. None of them
survives a fork.

Workaround for grpcio 1.86.1: see `test_threads_and_forks_work_or_fail_clearly`.
"""

from __future__ import annotations

import gc
import logging
import os
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final
from weakref import WeakSet

import grpc

from proxy import errors

_POLLER_CALLBACK: Final = "PollerCompletionQueue._handle_events"
_THREAD_NAME_PREFIXES: Final = ("event_engine", "grpc_", "lifeguard")
_SHUTDOWN_TIMEOUT_SECONDS: Final = 2.0
# Only Linux reveals the names of native threads. On other systems, a fork waits for a fixed time.
_THREADS_DIRECTORY: Final = Path("/proc/self/task")
_ASSUMED_SHUTDOWN_SECONDS: Final = 0.5

_channels: Final[WeakSet[grpc.aio.Channel]] = WeakSet()
_may_have_threads: Final = threading.Event()
_is_in_use_at_fork: Final = threading.Event()
_was_forked_while_open: Final = threading.Event()


def track_channel(channel: grpc.aio.Channel) -> grpc.aio.Channel:
    """Record that this process uses gRPC for as long as `channel` exists, and return it."""
    _channels.add(channel)
    _may_have_threads.set()
    return channel


def check_process() -> None:
    """Raise `Unavailable` if this process was forked while its parent was using gRPC."""
    if _was_forked_while_open.is_set():
        raise errors.Unavailable(
            "gRPC cannot be used in a process that was forked while gRPC was running: use the "
            "`spawn` or `forkserver` start method, or close the client and its event loop before "
            "forking"
        )


def _before_fork() -> None:
    if _is_in_use_at_fork.is_set() and not _has_grpc_threads():
        _is_in_use_at_fork.clear()
    if _channels:
        # Closed channels are part of reference cycles, and would keep the poller running.
        gc.collect()
    if not _channels and _may_have_threads.is_set():
        # A child that inherits an unfinished shutdown can never connect.
        _may_have_threads.clear()
        _wait_for_shutdown()
        if _has_grpc_threads():
            _is_in_use_at_fork.set()


def _wait_for_shutdown() -> None:
    if not _THREADS_DIRECTORY.exists():
        time.sleep(_ASSUMED_SHUTDOWN_SECONDS)
        return
    deadline = time.monotonic() + _SHUTDOWN_TIMEOUT_SECONDS
    while _has_grpc_threads() and time.monotonic() < deadline:
        time.sleep(0.001)


def _has_grpc_threads() -> bool:
    """Return whether gRPC's native threads are running."""
    for thread in _THREADS_DIRECTORY.glob("*"):
        with suppress(OSError):
            if (thread / "comm").read_text().startswith(_THREAD_NAME_PREFIXES):
                return True
    return False


def _after_fork_in_child() -> None:
    if _channels or _is_in_use_at_fork.is_set():
        _was_forked_while_open.set()


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop the harmless errors that one event loop gets while handling another loop's events.

    The other loop may have taken the event first, or may have been closed after canceling a call.
    """
    error = record.exc_info[1] if record.exc_info else None
    is_harmless = isinstance(error, BlockingIOError | RuntimeError)
    return not (is_harmless and _POLLER_CALLBACK in str(record.msg))


# With fork support, gRPC restarts its threads in the child, which aborts if the poller was running.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "false")
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
logging.getLogger("asyncio").addFilter(_is_worth_logging)
