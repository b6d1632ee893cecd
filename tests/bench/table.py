"""Compares two ways to do the same work, in turn, several times, and prints what came out.

A busy machine shifts the times, and far less the processor time of all processes together: so
bounds are set on that. Turns are short and all count, so that both ways meet the same machine.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from statistics import fmean

import psutil

Work = Callable[[], Awaitable[object]]


class Table:
    """Prints a line for each comparison. `missed` are the titles of those over their bound."""

    def __init__(self, rounds: int) -> None:
        self.missed: list[str] = []
        self._rounds = rounds
        self._print("", "ratio", "bound", "processor", "measured")

    async def compare_times(
        self, title: str, work: Work, other: Work, *, at_most: float | None = None
    ) -> None:
        """Print how many times as long as `other` a work takes."""
        seconds, processor = await self._measure(work, other)
        bound = "" if at_most is None else f"<= {at_most:g}"
        measured = " / ".join(f"{one * 1000:,.0f}" for one in seconds) + " ms"
        ratio = seconds[0] / seconds[1]
        self._print(title, f"{ratio:.2f}", bound, f"{processor[0] / processor[1]:.2f}", measured)
        if at_most is not None and processor[0] / processor[1] > at_most:
            self.missed.append(title)

    async def compare_rates(
        self, title: str, calls: int, work: Work, other: Work, *, at_least: float | None = None
    ) -> None:
        """Print the rate of a work that makes `calls` calls as a part of the rate of `other`."""
        seconds, processor = await self._measure(work, other)
        bound = "" if at_least is None else f">= {at_least:g}"
        measured = " / ".join(f"{calls / one:,.0f}" for one in seconds) + " calls/s"
        ratio = seconds[1] / seconds[0]
        self._print(title, f"{ratio:.2f}", bound, f"{processor[1] / processor[0]:.2f}", measured)
        if at_least is not None and processor[1] / processor[0] < at_least:
            self.missed.append(title)

    def compare(self, title: str, costs: Sequence[float], unit: str, *, at_most: float) -> None:
        """Print how many times as much a work costs as another."""
        ratio = costs[0] / costs[1]
        measured = " / ".join(f"{one:.2f}" for one in costs) + f" {unit}"
        self._print(title, f"{ratio:.2f}", f"<= {at_most:g}", "", measured)
        if ratio > at_most:
            self.missed.append(title)

    def add(self, title: str, value: float, unit: str, *, at_most: float) -> None:
        """Print a figure that is compared with nothing."""
        self._print(title, "", f"<= {at_most:g}", "", f"{value:.2f} {unit}")
        if value > at_most:
            self.missed.append(title)

    async def _measure(self, work: Work, other: Work) -> tuple[list[float], list[float]]:
        """Return the means of both works: their seconds, and their processor time."""
        # The first time warms up caches, plans and connections.
        await work()
        await other()
        rounds = [(await _run(work), await _run(other)) for _ in range(self._rounds)]
        seconds, processor = (
            [fmean(one[side][kind] for one in rounds) for side in (0, 1)] for kind in (0, 1)
        )
        return seconds, processor

    def _print(self, title: str, ratio: str, bound: str, processor: str, measured: str) -> None:
        print(f"{title:52}{ratio:>7}{bound:>9}{processor:>11}{measured:>24}", flush=True)


async def _run(work: Work) -> tuple[float, float]:
    started, used = time.perf_counter(), _processor_time()
    await work()
    return time.perf_counter() - started, _processor_time() - used


def _processor_time() -> float:
    """Return the processor time of this process and all that it started, in seconds."""
    total, own = 0.0, psutil.Process()
    for process in (own, *own.children(recursive=True)):
        # One that has just ended counts for its parent.
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total
