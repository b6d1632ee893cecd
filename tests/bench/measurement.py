"""Resource usage of processes, and side-by-side comparisons.

Limits use CPU time where possible, because other load on the machine distorts it much less than
elapsed time.
"""

from __future__ import annotations

import ctypes
import os
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

MIB: Final = 1024 * 1024

_libc = ctypes.CDLL(None)


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its threads, at a higher resolution than psutil's."""
    clock = ctypes.c_int()
    if error := _libc.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def reaped_cpu_seconds(pid: int) -> float:
    """Return the CPU time of the children of a process that have exited."""
    times = psutil.Process(pid).cpu_times()
    return times.children_user + times.children_system


def tree_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and all its descendants."""
    root = psutil.Process(pid)
    total = 0.0
    for process in (root, *root.children(recursive=True)):
        with suppress(OSError, psutil.NoSuchProcess):
            total += cpu_seconds(process.pid) + reaped_cpu_seconds(process.pid)
    return total


def peak_memory_mib(pid: int) -> float:
    """Return the highest resident set size that a process has reached."""
    [kibibytes] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) / 1024


def reset_peak_memory(pid: int) -> None:
    """Make `peak_memory_mib` start again from the present size; see proc(5)."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def disk_mib(directory: Path) -> float:
    """Return the total size of the files under a directory."""
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total / MIB


@dataclass(frozen=True)
class Contender:
    """One side of a comparison: a batch of work, and the CPU clock that it is charged to."""

    work: Callable[[], Awaitable[object]]
    clock: Callable[[], float]


async def compare_cpu_ms(*contenders: Contender, rounds: int, requests: int) -> list[float]:
    """Return each contender's mean CPU time per request, in milliseconds.

    The contenders alternate in short rounds, so that they all see the same machine conditions.

    Args:
        *contenders: The sides to compare.
        rounds: Number of measured batches, after one that warms up connections and query plans.
        requests: Number of requests in one batch.
    """
    for contender in contenders:
        await contender.work()
    totals = [0.0] * len(contenders)
    for _ in range(rounds):
        for position, contender in enumerate(contenders):
            before = contender.clock()
            await contender.work()
            totals[position] += contender.clock() - before
    return [1000 * total / (rounds * requests) for total in totals]
