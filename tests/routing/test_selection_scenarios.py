"""Runs the scenarios in `selection.yaml`.

Only `name`, `backends` and `expect` are required. Times are in seconds.

- `backends`: One word per backend. The first letter is its role and the last character its state;
  see `ROLES` and `STATES`.
- `zones`, `timeline`, `lag`, `in_flight`: Values by backend name. Primaries have no lag by default.
- `foreign`, `in_recovery`, `ejected`, `no_database`, `cached`, `estimated`: The backends in that
  condition.
- `quickwit`: The backends that are Quickwit's own nodes.
- `rpc`, `consistency`, `allow_replica`, `max_lag`, `serve_stale`: The call and its requirements.
- `failed`: Backends on which the call has already failed.
- `rejected`: The lag that each backend reported when it rejected the call as stale.
- `zone`, `fallbacks`: The client's zone, and its fallback reads in flight out of a limit of 2.
- `own_cache`: The lag of the cache of the node that forwards the call.
- `expect`: All outcomes seen over many selections, as `<backend> <route>`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from ruamel.yaml import YAML

from proxy.client.attempt import route_of
from proxy.routing.backends import Backend, BackendRole, BackendState, BackendTraffic, Peers
from proxy.routing.consistency import Consistency, RequestHeaders
from proxy.routing.freshness import NO_LAG, Freshness, LagSource
from proxy.routing.ranking import LagLimits, best_candidates
from proxy.routing.requirements import Requirements, resolve_requirements
from proxy.rpcs import RPCS
from proxy.state.candidates import list_candidates
from proxy.state.upstream_report import UpstreamReport
from tests.status.support import UNREACHABLE, available_cache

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
    in_recovery = name in scenario.get("in_recovery", ())
    freshness = NO_LAG if word[0] == "p" and not in_recovery else None
    if lag is not None:
        is_estimate = name in scenario.get("estimated", ())
        freshness = Freshness(NOW - lag, LagSource.ESTIMATE if is_estimate else LagSource.HEARTBEAT)
    return Backend(
        name,
        ROLES[word[0]],
        zone=scenario.get("zones", {}).get(name, ""),
        state=STATES[word[-1]],
        has_proxy_service=name not in scenario.get("quickwit", ()),
        has_database=name not in scenario.get("no_database", ()),
        has_cache=name in scenario.get("cached", ()),
        freshness=freshness,
        in_recovery=in_recovery,
        timeline=scenario.get("timeline", {}).get(name, 0),
        is_foreign=name in scenario.get("foreign", ()),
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
    max_lag = scenario.get("max_lag")
    level = Consistency(scenario.get("consistency", "eventual"))
    headers = RequestHeaders(
        max_lag=max_lag if level is Consistency.READ_YOUR_WRITES else None,
        consistency=level,
        allow_replica=scenario.get("allow_replica", False),
    )
    limits = LagLimits.from_settings(max_lag, serve_stale=scenario.get("serve_stale", True))
    return resolve_requirements(rpc, headers, limits)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario["name"])
def test_selection(scenario: dict[str, Any]) -> None:
    backends = [build_backend(word, scenario) for word in scenario["backends"].split()]
    traffic = {backend.address: build_traffic(backend, scenario) for backend in backends}
    by_address = {backend.address: backend for backend in backends}
    peers = Peers(by_address, traffic, scenario.get("zone"), max_fallbacks=2)
    upstreams = []
    if "own_cache" in scenario:
        freshness = Freshness(NOW - scenario["own_cache"], LagSource.HEARTBEAT)
        cache = available_cache(freshness, is_syncing=True)
        upstreams.append(UpstreamReport(UNREACHABLE, cache))
    requirements = build_requirements(scenario)

    candidates = [
        candidate
        for candidate in list_candidates(requirements, upstreams, peers, NOW)
        if candidate.name not in scenario.get("failed", ())
    ]
    for candidate in candidates:
        if candidate.name in scenario.get("rejected", {}):
            candidate.lag = scenario["rejected"][candidate.name]
            candidate.has_rejected = True
    best = {item.name: item for item in best_candidates(candidates, requirements.limits)}
    outcomes = set()
    if best and "" not in best:
        for _ in range(100):
            name = peers.balance(list(best))
            outcomes.add(f"{name} {route_of(best[name], by_address[name], requirements)}")
    assert outcomes == set(scenario["expect"])


def test_scenario_names_are_unique() -> None:
    names = [scenario["name"] for scenario in SCENARIOS]
    assert len(names) == len(set(names)) > 50
