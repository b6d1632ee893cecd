"""For random states, readiness and the status page agree with what a read would do."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proxy import errors
from proxy.dispatch import Dispatch
from proxy.problems import Problem, ProblemCode
from proxy.roles import Role
from proxy.routing.backends import BackendDatabase, BackendRole, Peers
from proxy.routing.freshness import Freshness
from proxy.routing.ranking import Candidate, LagLimits
from proxy.routing.requirements import Requirements
from proxy.rpcs import RPCS
from proxy.state.cache_status import CacheState, CacheStatus
from proxy.state.database_report import DatabaseReport
from proxy.state.node_state import NodeReport, evaluate
from proxy.state.upstream_report import UpstreamReport
from proxy.status.impact import search_impact
from tests.status.support import NOW, Peer, ScriptedNode, aged, backend, changed

pytestmark = [pytest.mark.slow, pytest.mark.background]

MAX_LAG_SECONDS = 10.0
LAGS = st.sampled_from([None, 0.0, 9.0, 11.0, 30.0])
OUTAGE = Problem(ProblemCode.DATABASE_UNREACHABLE)


def lagging(lag: float | None) -> Freshness | None:
    return None if lag is None else aged(lag)


@st.composite
def upstreams(draw: st.DrawFn, name: str) -> UpstreamReport:
    problem = draw(st.sampled_from([None, OUTAGE]))
    database = DatabaseReport(problem=problem, freshness=lagging(draw(LAGS)))
    cache = CacheStatus(
        draw(st.sampled_from(CacheState)),
        freshness=lagging(draw(LAGS)),
        is_syncing=draw(st.booleans()),
    )
    return UpstreamReport(database, draw(st.sampled_from([None, cache])), name)


@st.composite
def peers(draw: st.DrawFn, name: str) -> Peer:
    state = draw(st.sampled_from(["eligible"] * 3 + ["down", "not_serving", "foreign"]))
    has_database = draw(st.booleans())
    if name.startswith("primary"):
        return backend(name, state, has_database=has_database)
    lag = draw(LAGS)
    has_cache = draw(st.booleans())
    database = BackendDatabase("", has_database, has_cache, lagging(lag), prefers_cache=has_cache)
    fields = {"has_database": has_database, "has_cache": has_cache, "databases": [database]}
    return backend(name, state, lag=lag, **fields)


@st.composite
def reports(draw: st.DrawFn, database_names: Sequence[str]) -> NodeReport:
    names = draw(st.sets(st.sampled_from(["primary-1", "replica-1", "replica-2"])))
    report = NodeReport(
        upstreams=[draw(upstreams(name)) for name in database_names],
        max_lag=draw(st.sampled_from([None, MAX_LAG_SECONDS])),
        serve_stale=draw(st.booleans()),
    )
    backends = [draw(peers(name)) for name in sorted(names)]
    return changed(report, backends=backends, fallback_limit=draw(st.sampled_from([0, 32])))


@dataclass
class ScriptedSides:
    """Both sides of a read. An attempt returns its candidate."""

    report: NodeReport
    connect_deadline = 0.0
    busy_timeout = 0.0

    def reports(self) -> Sequence[UpstreamReport]:
        return self.report.upstreams

    def peers(self) -> Peers | None:
        return self.report.peers

    async def start(self, candidate: Candidate, _: Requirements | Callable[[], bool]) -> Candidate:
        return candidate

    def explain(self) -> errors.MetastoreError:
        return errors.Unavailable("no candidate")

    def finish(self) -> None:
        pass


def usable_candidate(report: NodeReport) -> Candidate | None:
    """Run a search of all of a node's databases through the real loop."""
    limits = LagLimits.from_settings(report.max_lag, serve_stale=report.serve_stale)
    names = tuple(upstream.name for upstream in report.upstreams)
    requirements = Requirements(limits=limits, databases=names if len(names) > 1 else None)
    sides = ScriptedSides(report)
    local = sides if report.upstreams else None
    rpc = RPCS["ListIndexesMetadata"]
    dispatch = Dispatch(rpc, b"", requirements, local=local, prepare_remote=lambda: sides)
    loop = asyncio.new_event_loop()
    try:
        with patch("proxy.dispatch.time", monotonic=lambda: NOW):
            candidate = loop.run_until_complete(dispatch.run())
    except errors.Unavailable:
        return None
    finally:
        loop.close()
    return candidate if candidate.is_usable else None


def without_peer_caches(report: NodeReport) -> NodeReport:
    backends = {
        address: replace(peer, has_cache=False, databases=())
        for address, peer in report.peers.backends.items()
    }
    return replace(report, peers=replace(report.peers, backends=backends))


seeded = settings(derandomize=True, max_examples=300)


@seeded
@given(reports([""]) | reports(["payments", "platform"]))
def test_replica_node_is_ready_exactly_when_a_read_needs_no_peers_cache(report: NodeReport) -> None:
    is_ready = evaluate(report, NOW).is_ready
    assert is_ready == (usable_candidate(without_peer_caches(report)) is not None)
    if is_ready:
        assert usable_candidate(report) is not None


def test_node_that_yields_to_a_waiting_cache_says_why_it_is_not_ready() -> None:
    cache = CacheStatus(CacheState.AVAILABLE, freshness=aged(0), is_syncing=True)
    report = NodeReport(upstreams=[UpstreamReport(DatabaseReport(freshness=aged(0)), cache)])
    database = BackendDatabase("", True, True, aged(30), prefers_cache=True, is_cache_waiting=True)
    peer = backend("replica-1", "eligible", has_cache=True, databases=[database])
    state = evaluate(changed(report, backends=[peer]), NOW)
    assert not state.is_ready
    assert [problem.code for problem in state.problems] == [ProblemCode.PEER_CACHE_WAITING]


@seeded
@given(reports([]))
def test_router_is_ready_exactly_when_it_can_route_a_read_or_a_write(report: NodeReport) -> None:
    has_primary = any(
        peer.role is BackendRole.PRIMARY and peer.state.value == "serving" and not peer.is_foreign
        for peer in report.peers.backends.values()
    )
    assert evaluate(report, NOW).is_ready == (has_primary or usable_candidate(report) is not None)


@seeded
@given(reports([""]) | reports([]))
def test_status_says_that_searches_fail_exactly_when_a_read_would(report: NodeReport) -> None:
    role = Role.READ_REPLICA if report.upstreams else Role.ROUTER
    node = ScriptedNode(role, max_lag=report.max_lag, serve_stale=report.serve_stale)
    node.report = report
    status = node.status_after()
    assert status.is_ready == evaluate(report, NOW).is_ready
    assert search_impact(status).is_failing == (usable_candidate(report) is None)
