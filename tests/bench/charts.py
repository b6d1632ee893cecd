"""Draws the charts for the documentation."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import matplotlib as mpl
from matplotlib.figure import Figure

from tests.bench.load_curves import LoadCurve, Replicas, Server
from tests.bench.report import SearchCost

CACHED: Final = "metastore-proxy, cached"
UNCACHED: Final = "metastore-proxy, SQL"
QUICKWIT: Final = "Quickwit's node"
COLORS: Final = {CACHED: "#0969da", UNCACHED: "#80b8f0", QUICKWIT: "#8c959f"}
DEPLOYMENT_LINES: Final = {
    Replicas.NONE: ("No replica nodes", "#bc4c00", "s--"),
    Replicas.QUICKWIT: ("Two of Quickwit's read replicas", COLORS[QUICKWIT], "^-"),
    Replicas.PROXY: ("Two metastore-proxy replica nodes", COLORS[CACHED], "o-"),
}
SERVER_TITLES: Final = {Server.PRIMARY: "Primary database", Server.STANDBY: "Standby"}
STYLE: Final = {
    "axes.spines.right": False,
    "axes.spines.top": False,
    "axes.titlelocation": "left",
    "axes.titlesize": 10,
}


def draw_scaling(costs: Sequence[SearchCost], directory: Path) -> None:
    """Write `scaling.png`."""
    with mpl.rc_context(STYLE):
        _scaling_chart(costs).savefig(directory / "scaling.png", dpi=160)


def draw_database_load(curves: Sequence[LoadCurve], directory: Path) -> None:
    """Write `database-load.png`, which shows the first kind of search."""
    shown = [curve for curve in curves if curve.search == curves[0].search]
    with mpl.rc_context(STYLE):
        _database_load_chart(shown).savefig(directory / "database-load.png", dpi=160)


def _database_load_chart(curves: Sequence[LoadCurve]) -> Figure:
    figure = Figure(figsize=(9, 3.8), layout="constrained")
    title = f"PostgreSQL's load while searching the {curves[0].search} (lower is better)"
    figure.suptitle(title, weight="bold")
    panels = figure.subplots(ncols=len(Server), sharey=True)
    for axes, server in zip(panels, Server, strict=True):
        by_replicas = {curve.replicas: curve for curve in curves if curve.server is server}
        for replicas, (label, color, style) in DEPLOYMENT_LINES.items():
            loads = by_replicas[replicas].cpu_percent
            axes.plot(
                list(loads), list(loads.values()), style, color=color, label=label, clip_on=False
            )
        rate = by_replicas[Replicas.PROXY].break_even_rate(by_replicas[Replicas.QUICKWIT])
        if server is Server.STANDBY and rate is not None:
            axes.axvline(rate, color="black", linestyle=":", linewidth=1)
            label = f"  Break-even: {rate:.0f} per second"
            axes.text(rate, 0.94, label, fontsize=9, transform=axes.get_xaxis_transform())
        axes.set_title(SERVER_TITLES[server])
        axes.set_xlabel("Searches per second")
        axes.set_xlim(left=0)
        axes.margins(y=0.15)
        axes.grid(axis="y", alpha=0.2)
    panels[0].set_ylabel("Database CPU (% of one core)")
    panels[0].set_ylim(bottom=0)
    handles, labels = panels[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=len(Replicas), frameon=False)
    return figure


def _scaling_chart(costs: Sequence[SearchCost]) -> Figure:
    figure = Figure(figsize=(9, 3.8), layout="constrained")
    figure.suptitle("Cost of listing the last hour (600 splits) as an index grows", weight="bold")
    axes = figure.subplots()
    for name, color in COLORS.items():
        points = [cost for cost in costs if cost.node == name]
        if points:
            sizes = [cost.splits for cost in points]
            totals = [cost.node_cpu_ms + cost.database_cpu_ms for cost in points]
            axes.semilogx(sizes, totals, marker="o", color=color, label=name)
    axes.set_xlabel("Splits in the index")
    axes.set_ylabel("Node and database CPU (ms)")
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set_ylim(bottom=0)
    axes.grid(axis="y", alpha=0.2)
    axes.legend(frameon=False)
    return figure
