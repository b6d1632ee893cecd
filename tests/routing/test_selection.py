"""Runs the scenarios of `selection.yaml`.

Fields, all but `name`, `backends` and `expect` optional; times are in seconds:

- `backends`: names, whose first letter is the role, each with `+` serving, `-` down, `!` not
  serving or `?` connecting
- their `zones`, `foreign`, `in_recovery`, `timeline`, `ejected`, `lag`, `replayed`, `in_flight`
- `rpc`, `consistency` and `allow_replica` of the call, and what it requires (`require`)
- `tried`: the backends that failed the call, and `behind`: those that lacked its position
- `policy`, and `fallbacks` in flight at the primary; there may be 2
- `expect`: every outcome that occurs over many calls, as `backend route`
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from proxy.routing.backends import Backend, BackendRole, BackendState
from proxy.routing.consistency import Consistency, RequestHeaders, parse_lsn
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.replication import ReplicationReport
from proxy.routing.requirements import Requirements, resolve
from proxy.routing.retries import Failure
from proxy.routing.selection import RoutingPolicy, select
from proxy.rpcs import RPCS

NOW = 1000.0
STATES = {
    "+": BackendState.SERVING,
    "-": BackendState.DOWN,
    "!": BackendState.NOT_SERVING,
    "?": BackendState.CONNECTING,
}
ROLES = {
    "p": BackendRole.PRIMARY,
    "r": BackendRole.REPLICA,
    "x": BackendRole.ROUTER,
    "u": BackendRole.UNKNOWN,
}
SCENARIOS: list[dict[str, Any]] = YAML(typ="safe").load(Path(__file__).with_name("selection.yaml"))


def position(text: str | None) -> int | None:
    return None if text is None else parse_lsn(text)


def backends_of(scenario: dict[str, Any]) -> dict[str, Backend]:
    found = {}
    for word in scenario["backends"].split():
        name = word[:-1]
        backend = found[name] = Backend(
            name,
            ROLES[name[0]],
            zone=scenario.get("zones", {}).get(name, ""),
            state=STATES[word[-1]],
            is_foreign=name in scenario.get("foreign", ()),
            replayed=position(scenario.get("replayed", {}).get(name)),
            in_flight=scenario.get("in_flight", {}).get(name, 0),
        )
        if name in scenario.get("lag", {}):
            backend.freshness = Freshness(NOW - scenario["lag"][name], LagSource.WAL)
        timeline = scenario.get("timeline", {}).get(name, 0)
        if timeline or name in scenario.get("in_recovery", ()):
            backend.report = ReplicationReport(0.0, 0.0, not timeline, None, timeline or 1, "ours")
        if name in scenario.get("ejected", ()):
            backend.breaker.open_until = NOW + 1.0
        if backend.role is BackendRole.PRIMARY:
            backend.fallbacks = scenario.get("fallbacks", 0)
    return found


def requirements_of(scenario: dict[str, Any]) -> Requirements:
    headers = RequestHeaders(allow_replica=scenario.get("allow_replica", False))
    level = Consistency(scenario.get("consistency", "eventual"))
    found = resolve(RPCS[scenario.get("rpc", "ListSplits")], headers, level)
    asked = dict(scenario.get("require", {}))
    if "min_lsn" in asked:
        asked["min_lsn"] = parse_lsn(asked["min_lsn"])
    return replace(found, **asked)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda s: s["name"].replace(" ", "-"))
def test_selection(scenario: dict[str, Any]) -> None:
    backends = backends_of(scenario)
    failures = {backends[name]: Failure.BACKEND for name in scenario.get("tried", ())}
    failures |= {backends[name]: Failure.BEHIND for name in scenario.get("behind", ())}
    policy = RoutingPolicy(**{"max_fallbacks": 2, **scenario.get("policy", {})})
    requirements, seen = requirements_of(scenario), set()
    for _ in range(100):
        selection = select(backends.values(), requirements, failures, policy, NOW)
        if selection is not None:
            seen.add(f"{selection.backend.address} {selection.route}")
    assert seen == set(scenario["expect"])


def test_each_scenario_has_a_name_of_its_own() -> None:
    names = [scenario["name"] for scenario in SCENARIOS]
    assert len(names) == len(set(names)) > 50
