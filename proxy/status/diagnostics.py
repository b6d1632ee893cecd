"""Where calls go, what is wrong and what to do about it, in words. Pure.

Everything is read from the status itself, so that who has one can check what it says. A finding
names its node, as the pages of all nodes show it. It is an error when calls fail, or when something
has never worked; what ails one node of several is a warning.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple
from zlib import crc32

from proxy.roles import Role
from proxy.status.model import (
    ERROR,
    GOOD,
    NEUTRAL,
    OTHER,
    PRIMARY,
    REPLICA,
    WARNING,
    Finding,
    NodeStatus,
    Status,
    format_duration,
    format_lag,
)

# The lag that is worth a warning where `proxy.max_lag` sets no bound, in seconds.
LARGE_LAG: Final = 10.0
# For so long a new state is no news: members start, are new to gossip, or have no lag yet.
SETTLING: Final = 10.0
# For so long a primary that was stopped in order may be away before writes count as failing.
RESTARTING: Final = 60.0
# What a node says of itself before it stops.
_STOPPING: Final = frozenset({"not_ready", "not_serving"})
# The warnings of a node that is ready although none of its writes succeeds.
_BLOCKS_WRITES: Final = frozenset({"read_only", "synchronous_standby"})

_SEE_STATUS_PAGE: Final = (
    "its own status page, or `/health/readyz?verbose` on its REST port, says why"
)
_SEE_PROCESS: Final = (
    "see whether its process runs and what its log ends with; if it runs, whether this node can "
    "reach its ports"
)
_SEE_SEEDS: Final = (
    "name a node that runs in `peer_seeds` (or QW_PEER_SEEDS); by UDP both have to reach the other"
)
_SEE_REPLAY: Final = (
    "see `pg_stat_wal_receiver`, `pg_is_wal_replay_paused()` and `pg_stat_activity` on its "
    "database: the connection to the primary is lost, or a paused replay, a long query or a slow "
    "disk holds it back. The data looks old, too, when the last `metastore` node has stopped"
)


class Reason(NamedTuple):
    """What a node's `reason` means. `trouble` stands after the name of the node."""

    state: str
    level: str
    trouble: str = ""
    advice: str = ""


REASONS: Final = {
    # Of backends: the words of `BackendStatus.reason`, and two that follow from their history.
    "eligible": Reason("takes reads", GOOD),
    "lagging": Reason(
        "takes reads",
        WARNING,
        "gets reads because no bound is set",
        f"set `proxy.max_lag`; {_SEE_REPLAY}",
    ),
    "connecting": Reason("connecting", NEUTRAL, "is not connected yet", _SEE_PROCESS),
    "not_serving": Reason(
        "not serving", WARNING, "is up and says that it does not serve", _SEE_STATUS_PAGE
    ),
    "down": Reason("down", ERROR, "does not answer", _SEE_PROCESS),
    "stopped": Reason("stopped", NEUTRAL, "was stopped", "start it again"),
    "foreign": Reason(
        "foreign database",
        WARNING,
        "serves another cluster's database and gets no calls",
        "check the database URI of that node",
    ),
    "ejected": Reason(
        "ejected",
        WARNING,
        "failed too many calls and gets none for a while",
        "its log says why calls fail; it is tried again by itself",
    ),
    "unknown_lag": Reason(
        "lag unknown",
        WARNING,
        "does not show how old its data is, which counts as too old",
        "is a `metastore` node up? does its own status page say that its database shows no "
        f"position? else {_SEE_REPLAY}",
    ),
    "too_old": Reason("too old", WARNING, "has data that is older than the bound", _SEE_REPLAY),
    "standby": Reason(
        "in recovery",
        WARNING,
        "has a database in recovery and takes no writes",
        "promote that database, or point the node's `metastore_uri` at the primary",
    ),
    # Of the node itself, whose conditions say more.
    "ready": Reason("ready", GOOD),
    "draining": Reason("shutting down", NEUTRAL),
    # Of members that only gossip knows.
    "not_ready": Reason("not ready", WARNING, "says that it is not ready", _SEE_STATUS_PAGE),
    "dead": Reason("down", ERROR, "gives no sign of life", _SEE_PROCESS),
    "unknown": Reason("not seen yet", NEUTRAL, "has not been seen alive", _SEE_PROCESS),
}
_STALE: Final = frozenset({"too_old", "unknown_lag"})
_TAKES_CALLS: Final = frozenset({"eligible", "lagging", "ready"})


def judge_lag(node: NodeStatus, max_lag: float | None, before: str, lasted: float) -> str:
    """Return the reason of a node that was in a state for some seconds before."""
    if node.kind != REPLICA or node.reason not in {"ready", "eligible"}:
        return node.reason
    if node.lag is None:
        # A node that has just started has no lag yet, and one of Quickwit's never has.
        is_settled = before == "unknown_lag" or lasted > SETTLING
        shows_lag = node.version and not node.is_backend
        return "unknown_lag" if is_settled and shows_lag else node.reason
    bound = max_lag or LARGE_LAG
    if node.lag_is_coarse:
        bound = max(bound, LARGE_LAG)
    if node.lag <= bound:
        return node.reason
    return "lagging" if node.is_backend else "too_old"


def summarize(status: Status) -> str:
    """Return where calls go, on one line."""
    if status.is_draining:
        return "this node is shutting down and takes no new calls"
    if status.role == Role.ROUTER.value:
        reads = _where_reads_go(status)
        if writers := _writers(status):
            return f"{reads}; writes go to {_join(writers)}"
        return "reads and writes fail" if reads == "reads fail" else f"writes fail; {reads}"
    if not status.is_ready:
        return "this node serves nothing now"
    if status.role == Role.METASTORE.value:
        why = (
            f"; searchers read from it, too, as {status.searcher_fallback}"
            if status.searcher_fallback
            else ""
        )
        blocking = {_about(status.node_id, name) for name in _BLOCKS_WRITES}
        writes = "" if any(one.id in blocking for one in status.findings) else " and writes"
        return f"this node serves reads{writes} from the primary's database{why}"
    cluster = "this cluster searches only: " if status.searches_only else ""
    if _serves_itself(status):
        return f"{cluster}this node serves reads from its replica and refuses writes"
    if status.serves_copy:
        return f"{cluster}this node serves searches from its local copy, without a database"
    trouble = "has old data" if _has_old_data(status) else "cannot serve reads itself"
    return f"{cluster}this node {trouble}; {_where_reads_go(status)}"


def _has_old_data(status: Status) -> bool:
    return any(node.is_self and node.reason == "too_old" for node in status.nodes)


def find_problems(
    status: Status,
    warnings: Mapping[str, str],
    cluster_warnings: Iterable[str],
    *,
    has_worked: bool,
) -> list[Finding]:
    """Return what is wrong as this node sees it, errors first.

    `warnings` are what it lacks, by name; `cluster_warnings` what is wrong in how the nodes are
    configured together. Both say what to do. `has_worked` is whether all conditions held before.
    """
    me = status.node_id
    if status.is_draining:
        text = f"{me} is shutting down and takes no new calls"
        return [Finding(_about(me), WARNING, text, "callers turn to other nodes by themselves")]
    found = [Finding(f"cluster/{crc32(one.encode()):08x}", ERROR, one) for one in cluster_warnings]
    found += _find_in_conditions(status, has_worked)
    for name, text in warnings.items():
        severity = ERROR if name in _BLOCKS_WRITES else WARNING
        found.append(Finding(_about(me, name), severity, f"{me}: {text}"))
    found += _find_in_nodes(status)
    found += _find_in_limits(status)
    return sorted(found, key=lambda finding: finding.severity != ERROR)


def _about(node: str, what: str = "") -> str:
    """Return the ID of a finding about a node."""
    return f"node/{node}/{what}"


def _find_in_conditions(status: Status, has_worked: bool) -> Iterator[Finding]:
    # What a router waits for are its backends, of which more is said below.
    if status.role == Role.ROUTER.value and status.nodes:
        return
    failed = next((one for one in status.conditions if one.problem), None)
    if failed is None:
        return
    me, is_starting = status.node_id, _is_starting(status)
    effect = "forwards what it cannot serve itself" if status.is_ready else "is not ready"
    if status.serves_copy:
        effect = "serves searches from its local copy alone"
    text = f"{me} {effect}"
    if not has_worked and not is_starting:
        text += ", and has never served from its own database"
    is_only_primary = status.role == Role.METASTORE.value and not _writers(status)
    is_error = not is_starting and (is_only_primary or not has_worked)
    advice = _SEE_REPLAY if _has_old_data(status) and not status.serves_copy else ""
    yield Finding(_about(me), ERROR if is_error else WARNING, f"{text}: {failed.problem}", advice)


def _find_in_nodes(status: Status) -> Iterator[Finding]:
    primaries = _of_kind(status, PRIMARY)
    knows_cluster = bool(primaries or status.limits or status.alone)
    needs_primary = status.role != Role.METASTORE.value and not status.searches_only
    lacks_primary = knows_cluster and needs_primary and not _writers(status)
    if lacks_primary:
        yield _no_primary(status, primaries)
    elif status.alone and not _is_starting(status):
        yield Finding(_about(status.node_id, "alone"), WARNING, status.alone, _SEE_SEEDS)
    elif status.limits and not _serves_itself(status):
        yield from _no_replica(status)
    if status.searcher_fallback and _of_kind(status, REPLICA):
        advice = "start a node for a replica; the status page of those that run says what is wrong"
        yield Finding("searcher_fallback", WARNING, "searchers load the primary", advice)
    for node in status.nodes:
        # Without a primary the lag of every replica grows, which says nothing of the replicas.
        is_said = lacks_primary and (node.kind == PRIMARY or node.reason in _STALE)
        # A node that was ready and fell silent has crashed, however new that is.
        is_new = not node.is_backend and node.reason != "dead"
        is_new = is_new and status.time - node.since < SETTLING
        # What the node itself is not ready for is said by its conditions.
        is_condition = node.is_self and any(one.problem for one in status.conditions)
        if node.level in {GOOD, NEUTRAL} or node.kind == OTHER or is_said or is_new or is_condition:
            continue
        text = f"{node.name} {_describe(status, node)}"
        yield Finding(_about(node.name), WARNING, text, REASONS[node.reason].advice)


def _writers(status: Status) -> Sequence[str]:
    return [node.name for node in _of_kind(status, PRIMARY) if node.reason in _TAKES_CALLS]


def _is_starting(status: Status) -> bool:
    return status.time - status.started < SETTLING


def _no_primary(status: Status, primaries: Sequence[NodeStatus]) -> Finding:
    if not primaries:
        severity = WARNING if _is_starting(status) else ERROR
        advice = _SEE_SEEDS if status.alone else "name it in `proxy.primary`, or start it"
        text = f"writes fail: {status.alone or 'no primary is known'}"
        return Finding(PRIMARY, severity, text, advice)
    is_restarting = all(
        (node.level == NEUTRAL and status.time - node.since < RESTARTING)
        or (node.reason in _STOPPING and status.time - node.since < SETTLING)
        for node in primaries
    )
    is_down = any(node.level == ERROR for node in primaries)
    severity = WARNING if (_is_starting(status) or is_restarting) and not is_down else ERROR
    troubles = "; ".join(f"primary {node.name} {_describe(status, node)}" for node in primaries)
    advice = REASONS[primaries[0].reason].advice
    return Finding(PRIMARY, severity, f"writes fail: {troubles}", advice)


def _no_replica(status: Status) -> Iterator[Finding]:
    replicas = _of_kind(status, REPLICA)
    if not replicas:
        advice = "name them in `proxy.replicas`, or set `proxy.discovery: gossip`"
        yield Finding(REPLICA, WARNING, "no replica is known", advice)
    elif not any(node.is_backend and node.reason in _TAKES_CALLS for node in replicas):
        advice = "the state of each replica says why"
        yield Finding(REPLICA, WARNING, "no replica takes reads", advice)


def _find_in_limits(status: Status) -> Iterator[Finding]:
    me, limits = status.node_id, status.limits
    if limits is not None and limits.fallback_limit and limits.fallbacks >= limits.fallback_limit:
        text = (
            f"the primary takes no more reads in place of replicas from {me}: {limits.fallbacks} "
            f"of {limits.fallback_limit} are in flight; others wait, get older answers, or fail"
        )
        advice = "bring a replica back, or raise `proxy.fallback_concurrency` if the primary can"
        yield Finding(_about(me, "fallbacks"), ERROR, text, advice)
    failing = [
        f"{route.failed_per_second:.1f}/s ({route.route})"
        for route in status.routes
        if route.failed_per_second >= 0.1
    ]
    if failing:
        text, advice = f"calls fail at {me}: {_join(failing)}", f"the log of {me} says why"
        yield Finding(_about(me, "calls"), WARNING, text, advice)


def _describe(status: Status, node: NodeStatus) -> str:
    """Return what is wrong with a node, to stand after its name."""
    trouble = REASONS[node.reason].trouble
    if node.lag is not None and node.reason == "lagging":
        return f"is {format_lag(node)} behind, and {trouble}"
    if node.lag is not None and node.reason == "too_old":
        allowed = f"; {format_duration(status.max_lag)} are allowed" if status.max_lag else ""
        return f"is {format_lag(node)} behind{allowed}"
    return f"{trouble} ({node.detail})" if node.detail else trouble


def _where_reads_go(status: Status) -> str:
    """Return where a node that serves no reads itself sends those that ask only for the bound."""
    replicas = [node for node in _of_kind(status, REPLICA) if node.is_backend]
    names = [node.name for node in replicas if node.reason in _TAKES_CALLS]
    if names:
        return f"reads go to {_join(names)}"
    limits = status.limits
    may_fall_back = limits is not None and limits.fallback_limit != 0
    # A primary's node on a standby takes reads that have no bound.
    takes = _TAKES_CALLS | ({"standby"} if status.max_lag is None else set())
    if may_fall_back and any(node.reason in takes for node in _of_kind(status, PRIMARY)):
        return "all reads go to the primary"
    names = [node.name for node in replicas if node.reason in _STALE]
    if limits is not None and limits.serve_stale:
        if names:
            return f"reads get old answers from {_join(names)}"
        if _has_old_data(status):
            return "reads get old answers from this node"
    return "reads fail"


def _serves_itself(status: Status) -> bool:
    is_broken = any(condition.problem for condition in status.conditions)
    return status.role != Role.ROUTER.value and status.is_ready and not is_broken


def _of_kind(status: Status, kind: str) -> Sequence[NodeStatus]:
    return [node for node in status.nodes if node.kind == kind]


def _join(names: Sequence[str]) -> str:
    """Return names as part of a sentence.

    >>> _join(["a"]), _join(["a", "b", "c"]), _join(["a", "b", "c", "d", "e"])
    ('a', 'a, b and c', 'a, b, c and 2 others')
    """
    if len(names) > 4:
        return f"{', '.join(names[:3])} and {len(names) - 3} others"
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
