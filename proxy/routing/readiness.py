"""Judges whether a node may be sent calls, from what its parts report. Pure.

What takes a node out of service is that it cannot serve now. Everything else that is wrong is a
warning, and the node serves on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from proxy.routing.backends import BackendRole, BackendStatus, Eligibility
from proxy.routing.freshness import Freshness

# The conditions under which a node serves. Each needs those before it.
DATABASE: Final = "database_connected"
SCHEMA: Final = "schema_complete"
FRESH: Final = "data_fresh"
BACKEND: Final = "backend_serves"


@dataclass(frozen=True, slots=True, kw_only=True)
class DatabaseReport:
    """What is known of a node's database.

    problem         why it takes no calls now; "" while it does
    schema_problem  why its schema cannot be used; "" while it can
    freshness       how old its data is; None is unknown
    warnings        what is lost although it takes calls, by name
    """

    problem: str = ""
    schema_problem: str = ""
    freshness: Freshness | None = None
    warnings: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """What the parts of a node report, and the settings that they are judged by.

    database       None for a router
    local_copy     how old the local copy is; None is unknown. `has_copy`: whether there is one
    backends       the nodes that calls are forwarded to; None where none are
    is_searching   the node has just started, and may not know all backends yet
    is_draining    the node is shutting down
    max_lag        the bound on the age of the data in seconds; None without one
    serve_stale    whether older data is served when no other node answers
    """

    database: DatabaseReport | None = None
    local_copy: Freshness | None = None
    has_copy: bool = False
    backends: Sequence[BackendStatus] | None = None
    is_searching: bool = False
    is_draining: bool = False
    max_lag: float | None = None
    serve_stale: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Readiness:
    """Whether a node may be sent calls, and why not.

    conditions    the reason why each condition does not hold, by name; "" while it holds. After
                  one that fails there are no others: it is the cause
    warnings      what is lost although every condition holds, by name
    serves_copy   whether searches are served from the local copy, as the database takes no calls
    can_forward   whether other nodes serve what this one cannot; `has_primary`: one of them takes
                  the calls that need a primary; `has_fresh_backend`: one of them has data that
                  is well within the bound
    why_stale     why the data is served only when no other node answers: it is over the bound, or
                  of unknown age; "" while it is not
    is_draining   the node is shutting down
    """

    conditions: Mapping[str, str] = field(default_factory=dict)
    warnings: Mapping[str, str] = field(default_factory=dict)
    serves_copy: bool = False
    can_forward: bool = False
    has_primary: bool = False
    has_fresh_backend: bool = False
    why_stale: str = ""
    is_draining: bool = False

    @property
    def serves_itself(self) -> bool:
        """Whether the node serves every call of its role without the help of others."""
        return not self.is_draining and not any(self.conditions.values())

    @property
    def is_ready(self) -> bool:
        """Whether the node may be sent calls."""
        can_serve = self.serves_itself or self.serves_copy or self.can_forward
        return can_serve and not self.is_draining

    @property
    def problems(self) -> dict[str, str]:
        """The conditions that do not hold, with their reasons."""
        failing = {name: reason for name, reason in self.conditions.items() if reason}
        return {"draining": "the node is shutting down", **failing} if self.is_draining else failing


def judge(report: NodeReport, now: float) -> Readiness:
    """Return whether a node serves at `now`, in monotonic seconds."""
    backends = report.backends or ()
    serving = [backend for backend in backends if backend.is_serving]
    has_primary = any(
        backend.role is BackendRole.PRIMARY and backend.reason != Eligibility.STANDBY
        for backend in serving
    )
    # The first that a new node finds may be replicas that are as old as its own.
    has_found_all = has_primary or not report.is_searching
    lags = [backend.lag for backend in serving if backend.lag is not None]
    forwarding = Readiness(
        can_forward=bool(serving) and has_found_all,
        has_primary=has_primary,
        has_fresh_backend=has_primary or any(2 * lag <= (report.max_lag or 0) for lag in lags),
        is_draining=report.is_draining,
    )
    database = report.database
    if database is None:
        return replace(forwarding, conditions={BACKEND: "" if serving else _no_backend(backends)})
    conditions = {DATABASE: database.problem}
    if not database.problem:
        conditions[SCHEMA] = database.schema_problem
    is_usable = not any(conditions.values())
    has_data = is_usable or report.has_copy
    freshness = database.freshness if is_usable else report.local_copy
    why_old = _why_old(freshness, report.max_lag, now) if has_data else ""
    # A node that forwards can answer with old data when nobody else does.
    serves_stale = report.serve_stale and report.backends is not None and has_found_all
    if is_usable and report.max_lag is not None:
        conditions[FRESH] = "" if serves_stale else why_old
    return replace(
        forwarding,
        conditions=conditions,
        warnings=database.warnings,
        serves_copy=has_data and not is_usable and (serves_stale or not why_old),
        why_stale=why_old if serves_stale else "",
    )


def _why_old(freshness: Freshness | None, max_lag: float | None, now: float) -> str:
    """Return why data is over the bound; "" while it is not."""
    if max_lag is None or (freshness is not None and freshness.lag(now) <= max_lag):
        return ""
    age = "of unknown age" if freshness is None else f"{freshness.lag(now):.1f} s old"
    return f"its data is {age}, and `proxy.max_lag` allows {max_lag:g} s"


def _no_backend(backends: Sequence[BackendStatus]) -> str:
    states = ", ".join(f"{one.address} {one.problem or one.state.value}" for one in backends)
    return f"no backend serves: {states or 'none is known'}"
