"""Prints and saves benchmark results."""

from __future__ import annotations

import os
import platform
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

import msgspec
from rich.console import Console

from proxy import __version__

console = Console(highlight=False, markup=False, soft_wrap=True)


@dataclass(frozen=True)
class Result:
    """One measured figure. `target` is the highest acceptable value, if there is one."""

    name: str
    value: float
    unit: str
    target: float | None = None
    detail: str = ""

    @property
    def misses_target(self) -> bool:
        """Whether the value exceeds its target."""
        return self.target is not None and self.value > self.target


@dataclass(frozen=True)
class SearchCost:
    """The cost of a one-hour `ListSplits` on one kind of node, for an index of `splits` splits."""

    node: str
    splits: int
    requests_per_second: float
    node_cpu_ms: float
    database_cpu_ms: float
    response_bytes: int


@dataclass
class Report:
    """The results of one suite, printed as they arrive."""

    results: list[Result] = field(default_factory=list)
    search_costs: list[SearchCost] = field(default_factory=list)

    def add(
        self, name: str, value: float, unit: str, *, target: float | None = None, detail: str = ""
    ) -> None:
        """Record an absolute figure."""
        result = Result(name, round(value, 3), unit, target, detail)
        self.results.append(result)
        target_text = "" if target is None else f"<= {target:g}"
        line = f"{name:68}{value:10,.2f} {unit:6}{target_text:9}{detail}".rstrip()
        console.print(line, style="red" if result.misses_target else None)

    def add_ratio(
        self, name: str, value: float, baseline: float, unit: str, *, target: float | None = None
    ) -> None:
        """Record a figure as a multiple of a baseline from the same run."""
        detail = f"{value:,.3f} vs. {baseline:,.3f} {unit}"
        self.add(name, value / baseline, "x", target=target, detail=detail)

    def save(self, path: Path) -> None:
        """Write the results as JSON, with the conditions of the run."""
        document = {
            "version": __version__,
            "date": datetime.now(UTC).date(),
            "python": platform.python_version(),
            "cores": os.cpu_count(),
            "results": self.results,
        }
        if self.search_costs:
            document["search_costs"] = self.search_costs
        path.write_bytes(msgspec.json.format(msgspec.json.encode(document)) + b"\n")
