"""What a node shows of itself and of its cluster: `status.json`, and the same as text.

Times are in Unix seconds, durations in seconds, and null is unknown.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

import msgspec

PRIMARY: Final = "primary"
REPLICA: Final = "replica"
ROUTER: Final = "router"
OTHER: Final = "other"
ERROR: Final = "error"
WARNING: Final = "warning"
GOOD: Final = "good"
NEUTRAL: Final = "neutral"

# The room for findings in gossip, in bytes.
_MAX_PUBLISHED: Final = 3_500
# Sizes in seconds: of a unit, and of the one that follows it.
_UNITS: Final = ((86_400, "d", 3_600, "h"), (3_600, "h", 60, "min"), (60, "min", 1, "s"))


class Finding(msgspec.Struct, frozen=True):
    """Something that is wrong in the cluster, what to do about it, and since when.

    `severity` is `error` when calls fail or need somebody to act, else `warning`. `id` stays the
    same for as long as the finding lasts, and is the same at all nodes.
    """

    id: str
    severity: str
    text: str
    advice: str = ""
    since: float = 0.0


class Condition(msgspec.Struct, frozen=True):
    """A condition of readiness, and the reason why it does not hold; "" while it holds."""

    name: str
    problem: str = ""


class NodeStatus(msgspec.Struct, frozen=True):
    """A node as the one that answers sees it.

    kind              `primary`, `replica`, `router` or `other`
    state             in words, such as "takes reads"; `since` is when it began
    level             `good`, `warning`, `error`, or `neutral` for a node that was stopped in order
    reason            the word that metrics have for the state
    detail            more about the state, as a sentence
    is_backend        whether the answering node sends calls to it; else the next three are null
    lag               upper bound of the age of a replica's data; `lag_is_coarse` if gossip says so
    lag_history       the lag of the last three minutes, a value every 5 s, the newest last
    """

    name: str
    kind: str
    reason: str
    state: str = ""
    level: str = GOOD
    detail: str = ""
    since: float = 0.0
    is_self: bool = False
    is_backend: bool = False
    calls_per_second: float | None = None
    in_flight: int | None = None
    lag: float | None = None
    lag_is_coarse: bool = False
    lag_history: Sequence[float | None] = ()
    version: str = ""
    zone: str = ""
    services: str = ""
    grpc_address: str = ""
    rest_address: str = ""
    gossip_address: str = ""


class RouteStatus(msgspec.Struct, frozen=True):
    """Calls per second by route: `replica`, `primary`, `fallback`, `stale`, or `served`.

    `served` are the calls that the node took itself.
    """

    route: str
    calls_per_second: float = 0.0
    failed_per_second: float = 0.0
    history: Sequence[float] = ()


class RoutingLimits(msgspec.Struct, frozen=True):
    """The limits of a node that routes calls.

    fallbacks        reads in flight at primaries for want of a replica
    fallback_limit   how many there may be; null without a limit
    serve_stale      whether replicas over the bound answer when no primary does
    """

    fallbacks: int
    fallback_limit: int | None
    serve_stale: bool


class Status(msgspec.Struct, frozen=True):
    """A node at the moment `time`.

    summary   where calls go, in a sentence
    findings  what is wrong in the cluster, errors first
    nodes     primaries, replicas, routers, others; `nodes_left_out` did not fit
    limits    null at a node that routes no calls
    members   the members of the cluster by state; null without gossip
    max_lag   the bound on the lag of replicas that get reads; null without one
    alone     why the node has found no other member; "" when it has, or needs none
    searcher_fallback  why searchers read from this `metastore` node; "" while they do not
    copy      the local copy in a sentence; "" at a node without one. With `serves_copy` it serves
              searches, as the database takes no calls
    config    the configuration in force as YAML, without secrets
    """

    cluster_id: str
    node_id: str
    role: str
    version: str
    time: float
    started: float
    is_ready: bool
    is_draining: bool
    searches_only: bool = False
    summary: str = ""
    findings: Sequence[Finding] = ()
    conditions: Sequence[Condition] = ()
    nodes: Sequence[NodeStatus] = ()
    nodes_left_out: int = 0
    routes: Sequence[RouteStatus] = ()
    limits: RoutingLimits | None = None
    members: Mapping[str, int] | None = None
    max_lag: float | None = None
    alone: str = ""
    searcher_fallback: str = ""
    copy: str = ""
    serves_copy: bool = False
    config: str = ""


def encode_findings(findings: Sequence[Finding]) -> str:
    """Return findings for gossip, as many as there is room for; "" for none."""
    text = msgspec.json.encode(findings).decode()
    if len(text.encode()) > _MAX_PUBLISHED:
        return encode_findings(findings[:-1])
    return text if findings else ""


def decode_findings(text: str) -> Sequence[Finding]:
    """Return the findings that another node has published; none where they are malformed."""
    try:
        return msgspec.json.decode(text or "[]", type=tuple[Finding, ...])
    except msgspec.DecodeError:
        return ()


def render_text(status: Status) -> str:
    """Return a status as text for a terminal, without the configuration."""
    up = format_duration(status.time - status.started)
    who = f"{status.node_id} ({status.role} {status.version}) of cluster {status.cluster_id}"
    lines = [f"{who}, up {up}, at {datetime.fromtimestamp(status.time, UTC):%H:%M:%S} UTC"]
    lines.append(f"{status.summary[:1].upper()}{status.summary[1:]}.")
    for finding in status.findings:
        lasted = format_duration(status.time - finding.since)
        lines.append(f"{finding.severity.upper()}: {finding.text} (for {lasted})")
        if finding.advice:
            lines.append(f"  -> {finding.advice}")
    if not status.findings:
        lines.append("Nothing is wrong.")
    lines += ["", *_table(_node_rows(status))]
    if status.nodes_left_out:
        lines.append(f"and {status.nodes_left_out} more")
    lines += ["", *_table(_route_rows(status)), ""]
    if (limits := status.limits) is not None:
        most = "any number" if limits.fallback_limit is None else limits.fallback_limit
        bound = "none" if status.max_lag is None else format_duration(status.max_lag)
        lines.append(
            f"fallbacks in flight: {limits.fallbacks} of {most}; bound of the lag: {bound}"
        )
    if status.copy:
        lines.append(f"local copy: {status.copy}")
    lines += [
        f"{one.name}: {'no, ' + one.problem if one.problem else 'yes'}" for one in status.conditions
    ]
    return "\n".join(lines)


def format_duration(seconds: float) -> str:
    """Return a duration, as precise as it is short.

    >>> [format_duration(one) for one in (0.214, 4.04, 14.2, 125, 7200)]
    ['0.21 s', '4 s', '14 s', '2 min 5 s', '2 h']
    """
    seconds = max(0.0, seconds)
    if seconds < 10:
        return f"{round(seconds, 2 if seconds < 1 else 1):g} s"
    if seconds < 120:
        return f"{seconds:.0f} s"
    size, unit, part, part_unit = next(one for one in _UNITS if seconds >= one[0])
    count, rest = divmod(int(seconds), size)
    return f"{count} {unit}" + (f" {rest // part} {part_unit}" if rest >= part else "")


def format_lag(node: NodeStatus) -> str:
    """Return the lag of a replica in words, "-" for any other node."""
    if node.kind != REPLICA or node.level == NEUTRAL:
        return "-"
    if node.lag is None:
        return "unknown"
    return f"{'up to ' if node.lag_is_coarse else ''}{format_duration(node.lag)}"


def _node_rows(status: Status) -> Iterator[tuple[str, ...]]:
    yield ("  node", "kind", "state", "lag", "calls/s", "gRPC address")
    for node in status.nodes:
        name = f"{'*' if node.is_self else ' '} {node.name}"
        calls = "-" if node.calls_per_second is None else f"{node.calls_per_second:.1f}"
        yield (name, node.kind, node.state, format_lag(node), calls, node.grpc_address or "-")


def _route_rows(status: Status) -> Iterator[tuple[str, ...]]:
    yield ("  route", "calls/s", "failed/s")
    for route in status.routes:
        calls, failed = route.calls_per_second, route.failed_per_second
        yield (f"  {route.route}", f"{calls:.1f}", f"{failed:.1f}")


def _table(rows: Iterator[tuple[str, ...]]) -> list[str]:
    table = list(rows)
    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in table]
