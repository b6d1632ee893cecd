"""Runs the scenarios in `selection.yaml`.

Only `name`, `backends` and `expect` are required. Times are in seconds.

- `backends`: One word per backend. The first letter is its role and the last character its state;
  see `ROLES` and `STATES`.
- `zones`, `timeline`, `lag`, `replayed`, `in_flight`: Values by backend name.
- `foreign`, `in_recovery`, `ejected`, `no_database`, `locked`: The backends in that condition.
- `rpc`, `consistency`, `allow_replica`, `require`: The call and its requirements.
- `failed`, `behind`: Backends on which the call has already failed, or that lacked its LSN.
- `policy`, `fallbacks`: The routing policy, and the fallback reads in flight out of a limit of 2.
- `expect`: All outcomes seen over many selections, as `<backend> <route>`.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from proxy.routing.backends import Backend, BackendRole, BackendState, BackendTraffic
from proxy.routing.consistency import Consistency, RequestHeaders, parse_lsn
from proxy.routing.freshness import Freshness, LagSource
from proxy.routing.replication import ReplicationReport
from proxy.routing.requirements import Requirements, resolve_requirements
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


def build_backend(word: str, scenario: dict[str, Any]) -> Backend:
    name = word[:-1]
    lag = scenario.get("lag", {}).get(name)
    report = ReplicationReport(
        requested_at=NOW,
        received_at=NOW,
        in_recovery=name in scenario.get("in_recovery", ()),
        lsn=parse_lsn(scenario.get("replayed", {}).get(name, "")),
        timeline=scenario.get("timeline", {}).get(name, 0),
        identity="ours",
    )
    return Backend(
        name,
        ROLES[word[0]],
        zone=scenario.get("zones", {}).get(name, ""),
        state=STATES[word[-1]],
        has_database=name not in scenario.get("no_database", ()),
        tables_locked=name in scenario.get("locked", ()),
        report=report,
        is_foreign=name in scenario.get("foreign", ()),
        replayed_lsn=report.lsn,
        freshness=None if lag is None else Freshness(NOW - lag, LagSource.WAL),
    )


def build_traffic(backend: Backend, scenario: dict[str, Any]) -> BackendTraffic:
    traffic = BackendTraffic(in_flight=scenario.get("in_flight", {}).get(backend.address, 0))
    if backend.address in scenario.get("ejected", ()):
        traffic.breaker.open_until = NOW + 1.0
    if backend.role is BackendRole.PRIMARY:
        traffic.fallbacks = scenario.get("fallbacks", 0)
    return traffic


def build_requirements(scenario: dict[str, Any]) -> Requirements:
    rpc = RPCS[scenario.get("rpc", "ListSplits")]
    headers = RequestHeaders(allow_replica=scenario.get("allow_replica", False))
    level = Consistency(scenario.get("consistency", "eventual"))
    overrides = dict(scenario.get("require", {}))
    if "min_lsn" in overrides:
        overrides["min_lsn"] = parse_lsn(overrides["min_lsn"])
    return replace(resolve_requirements(rpc, headers, level), **overrides)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario["name"])
def test_selection(scenario: dict[str, Any]) -> None:
    backends = [build_backend(word, scenario) for word in scenario["backends"].split()]
    traffic = {backend.address: build_traffic(backend, scenario) for backend in backends}
    failures = dict.fromkeys(scenario.get("failed", ()), Failure.BACKEND)
    failures |= dict.fromkeys(scenario.get("behind", ()), Failure.BEHIND)
    policy = RoutingPolicy(max_fallbacks=2, **scenario.get("policy", {}))
    requirements = build_requirements(scenario)

    outcomes = set()
    for _ in range(100):
        selection = select(
            backends, requirements, traffic=traffic, failures=failures, policy=policy, now=NOW
        )
        if selection is not None:
            outcomes.add(f"{selection.backend.address} {selection.route}")
    assert outcomes == set(scenario["expect"])


def test_scenario_names_are_unique() -> None:
    names = [scenario["name"] for scenario in SCENARIOS]
    assert len(names) == len(set(names)) > 50
