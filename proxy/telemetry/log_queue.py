"""A log handler that never blocks, so that a node keeps serving while nothing reads its log."""

from __future__ import annotations

import asyncio
import logging
import os
import select
import sys
import threading
from collections import Counter
from enum import StrEnum, auto
from logging.handlers import QueueHandler
from queue import SimpleQueue
from typing import Final, NamedTuple

AUDIT_LOGGER: Final = "proxy.audit"
# The limit for each kind of line, so that other lines cannot displace audit lines.
MAX_QUEUED_BYTES: Final = 2 * 1024 * 1024
# How long an exiting process waits for its last lines to be read.
EXIT_TIMEOUT_SECONDS: Final = 2.0
_ROOM_CHECK_INTERVAL_SECONDS: Final = 0.05


class LineKind(StrEnum):
    """Whether a line belongs to the audit log."""

    AUDIT = auto()
    OTHER = auto()


# The number of lines that this process has dropped.
dropped_lines: Final = dict.fromkeys(LineKind, 0)


class _Line(NamedTuple):
    kind: LineKind
    content: bytes


class LogQueue(QueueHandler):
    """Formats lines in the caller's context, and writes them in a thread until the block ends.

    Lines that do not fit into the queue or cannot be written are counted in `dropped_lines`, and
    reported in the log as soon as it is writable again.

    The thread writes to a file descriptor. A `QueueListener` with a `StreamHandler` would hold
    locks while it is blocked, and the interpreter needs those to exit.
    """

    def __init__(self, descriptor: int | None = None) -> None:
        """Create a handler for a file descriptor, which defaults to standard error."""
        self._lines: SimpleQueue[_Line | None] = SimpleQueue()
        super().__init__(self._lines)
        if descriptor is None:
            # A replacement for the original stream may have no descriptor.
            stream = sys.__stderr__ or sys.stderr
            # If standard error is closed, every line counts as dropped.
            descriptor = stream.fileno() if stream else -1
        self._descriptor = descriptor
        # Reentrant, because the garbage collector can run a finalizer that logs.
        self._counts_lock = threading.RLock()
        self._queued_bytes: Counter[LineKind] = Counter()
        self._unreported_drops: Counter[LineKind] = Counter()
        self._writer = threading.Thread(target=self._write_lines, name="log-writer", daemon=True)

    def __enter__(self) -> LogQueue:
        self._writer.start()
        # Warnings would otherwise be written to standard error directly.
        logging.captureWarnings(capture=True)
        return self

    def __exit__(self, *_: object) -> None:
        logging.captureWarnings(capture=False)
        self._lines.put(None)
        self._writer.join(EXIT_TIMEOUT_SECONDS)

    @property
    def has_unreported_audit_lines(self) -> bool:
        """Whether an audit line has been neither written nor reported as dropped."""
        return bool(self._queued_bytes[LineKind.AUDIT] or self._unreported_drops[LineKind.AUDIT])

    @property
    def is_crowded(self) -> bool:
        """Whether lines that can wait should leave the rest of the queue to those that cannot."""
        return self._queued_bytes[LineKind.OTHER] >= MAX_QUEUED_BYTES // 4

    def enqueue(self, record: logging.LogRecord) -> None:
        """Queue a record that `prepare` has formatted, or drop it if the queue is full."""
        kind = LineKind.AUDIT if record.name == AUDIT_LOGGER else LineKind.OTHER
        content = _encode(record.message)
        with self._counts_lock:
            # One line may exceed the limit, so that no line is too long to be logged.
            if self._queued_bytes[kind] >= MAX_QUEUED_BYTES:
                self._count_drop(kind)
            else:
                self._queued_bytes[kind] += len(content)
                self._lines.put(_Line(kind, content))

    def _count_drop(self, kind: LineKind) -> None:
        dropped_lines[kind] += 1
        self._unreported_drops[kind] += 1

    def _write_lines(self) -> None:
        while (line := self._lines.get()) is not None:
            is_written = self._write(line.content)
            with self._counts_lock:
                self._queued_bytes[line.kind] -= len(line.content)
                if not is_written:
                    self._count_drop(line.kind)
            self._report_drops()
        self._report_drops()

    def _report_drops(self) -> None:
        """Log the number of dropped lines, regardless of the log level."""
        with self._counts_lock:
            drops = self._unreported_drops.copy()
        if not drops:
            return
        fields = {
            # Collectors that keep only the audit log must also learn of its gaps.
            "name": AUDIT_LOGGER if drops[LineKind.AUDIT] else __name__,
            "levelno": logging.ERROR,
            "levelname": "ERROR",
            "msg": "log lines were dropped, because standard error was blocked or failing",
            "audit_lines": drops[LineKind.AUDIT],
            "other_lines": drops[LineKind.OTHER],
        }
        if self._write(_encode(self.format(logging.makeLogRecord(fields)))):
            with self._counts_lock:
                self._unreported_drops -= drops

    def _write(self, content: bytes) -> bool:
        """Write all of `content`, however long that takes, and return whether it succeeded."""
        while content:
            try:
                content = content[os.write(self._descriptor, content) :]
            except BlockingIOError:
                # Some supervisors provide a nonblocking pipe.
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True


async def wait_for_room() -> None:
    """Let other tasks run, and wait until the next line is sure to fit into the log's queue."""
    await asyncio.sleep(0)
    queues = [handler for handler in logging.root.handlers if isinstance(handler, LogQueue)]
    while any(queue.is_crowded for queue in queues):  # noqa: ASYNC110
        await asyncio.sleep(_ROOM_CHECK_INTERVAL_SECONDS)


def _encode(line: str) -> bytes:
    return f"{line}\n".encode(errors="backslashreplace")
