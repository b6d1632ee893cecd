"""What a scrape of a node shows, from series with Quickwit's names to those of backends."""

from __future__ import annotations

import asyncio
import math
import time
from types import SimpleNamespace

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from proxy.errors import Code
from proxy.roles import Role
from proxy.routing.backends import BackendRole
from proxy.routing.readiness import Readiness
from proxy.rpcs import RPCS
from proxy.status.gauges import NodeGauges
from proxy.telemetry.metrics import SERIES, Metrics
from tests.status.status_source import Source, backend

LIST_SPLITS = RPCS["ListSplits"]
PRIMARY, REPLICA = backend("primary"), backend("replica", "too_old", lag=12.5, lsn=7, in_flight=2)


async def value(metrics: Metrics, name: str, **labels: str) -> float | None:
    """Return the sum of the samples that have these labels; None if there are none."""
    body, _ = await metrics.render()
    families = parse_text(body.decode())
    samples = [one for family in families for one in family.samples if one.name == name]
    found = [one.value for one in samples if labels.items() <= one.labels.items()]
    return sum(found) if found else None


def node_of(role: Role) -> Source:
    """Return a node with all parts that one can have, whose series are exported."""
    node = Source(role)
    pool = SimpleNamespace(open=5, idle=2, max=10, waiting=1)
    node.readiness = Readiness(can_forward=True, conditions={"a": "away", "b": ""})
    if role.has_database:
        node.database = SimpleNamespace(stats=lambda: pool)
        node.monitor = SimpleNamespace(lag=0.25, lsn=99, heartbeat_age=None, is_promoted=True)
    if role is Role.READ_REPLICA:
        node.cache = SimpleNamespace(lag=0.4, splits=7, answered=3)
    node.route(PRIMARY, REPLICA)
    node.client.max_lag = None
    node.membership.member_counts = {"live": 3, "ready": 2, "dead": 1, "zombie": 0}
    node.membership.event_counts = {"sent": 8}
    node.grpc_tls = SimpleNamespace(reloads=2, failed_reloads=1, expiry=1.8e9)
    node.metrics.register(NodeGauges(node))
    return node


async def test_calls_have_quickwits_series_and_labels() -> None:
    metrics = Metrics(Role.READ_REPLICA)
    outcomes = {Code.OK: "success", Code.NOT_FOUND: "error", Code.CANCELLED: "cancelled"}
    for code in outcomes:
        metrics.request_started(LIST_SPLITS)
        metrics.request_finished(LIST_SPLITS, code, 0.003)
    metrics.request_started(LIST_SPLITS)
    call = {"service": "metastore", "grpc_service": "metastore", "kind": "server"}
    call |= {"metastore_kind": "read_replica", "rpc": "list_splits"}
    assert await value(metrics, "quickwit_grpc_requests_in_flight", **call) == 1
    for code, status in outcomes.items():
        call |= {"code": code.name.lower(), "status": status}
        assert await value(metrics, "quickwit_grpc_requests_total", **call) == 1
        name = "quickwit_grpc_request_duration_seconds_bucket"
        for bound, count in (("0.001", 0), ("0.002", 0), ("0.004", 1), ("2.048", 1), ("+Inf", 1)):
            assert await value(metrics, name, le=bound, **call) == count


async def test_a_scraper_gets_the_format_that_it_asks_for() -> None:
    metrics = Metrics(Role.METASTORE)
    plain, plain_type = await metrics.render("text/html,*/*")
    assert plain_type == "text/plain; version=0.0.4; charset=utf-8"
    assert list(parse_text(plain.decode()))
    accept = "application/openmetrics-text;version=1.0.0;q=0.6,text/plain;version=0.0.4;q=0.5"
    openmetrics, openmetrics_type = await metrics.render(accept)
    assert openmetrics_type.startswith("application/openmetrics-text; version=1.0.0")
    assert list(parse_openmetrics(openmetrics.decode()))
    assert b"_created" not in plain + openmetrics


async def test_constant_labels_do_not_replace_those_of_a_sample() -> None:
    metrics = Metrics(Role.METASTORE, [("region", "eu"), ("role", "mine")])
    assert await value(metrics, "metastore_proxy_build_info", region="eu", role="metastore") == 1
    assert await value(metrics, "process_open_fds", region="eu", role="mine")


async def test_every_listed_series_is_exported_by_the_roles_that_have_it() -> None:
    exported = {}
    for role in Role:
        metrics = node_of(role).metrics
        metrics.routing.retried(LIST_SPLITS)
        body, _ = await metrics.render()
        exported[role] = {(family.name, family.type) for family in parse_text(body.decode())}
    listed = {(name.removesuffix("_total"), series.type) for name, series in SERIES.items()}
    found = set[tuple[str, str]]().union(*exported.values())
    assert {one for one in found if not one[0].startswith(("process_", "python_"))} == listed
    migrations = ("quickwit_metastore_deferred_migrations_apply", "counter")
    assert [role for role in Role if migrations in exported[role]] == [Role.METASTORE]
    assert ("metastore_proxy_pool_wait_seconds", "histogram") not in exported[Role.ROUTER]


async def test_gauges_show_the_parts_of_the_node_at_each_scrape() -> None:
    node = node_of(Role.READ_REPLICA)
    node.metrics.set_migrations({"applied": 27, "pending": 1})
    expected = {
        "metastore_proxy_ready": 1,
        "metastore_proxy_problem": 1,
        "quickwit_metastore_active_connections": 5,
        "quickwit_metastore_acquire_connections": 1,
        "metastore_proxy_replica_lag_seconds": 0.25,
        "metastore_proxy_lsn_bytes": 99,
        "metastore_proxy_replica_not_in_recovery": 1,
        "quickwit_cluster_ready_nodes": 2,
        "metastore_proxy_gossip_events_total": 8,
        "quickwit_tls_cert_reloads_total": 3,
        "metastore_proxy_tls_certificate_expiry_timestamp_seconds": 1.8e9,
        "metastore_proxy_migrations": 28,
        "metastore_proxy_fallbacks_limit": 32,
        "metastore_proxy_max_lag_seconds": math.inf,
    }
    assert {name: await value(node.metrics, name) for name in expected} == expected
    assert math.isnan(await value(node.metrics, "metastore_proxy_heartbeat_age_seconds") or 0)
    node.monitor.lag = node.client.fallback_limit = None
    assert math.isnan(await value(node.metrics, "metastore_proxy_replica_lag_seconds") or 0)
    assert await value(node.metrics, "metastore_proxy_fallbacks_limit") == math.inf


async def test_attempts_count_by_route_and_backend() -> None:
    metrics = node_of(Role.ROUTER).metrics
    for one, route, code in (
        (REPLICA, "replica", Code.OK),
        (REPLICA, "replica", Code.UNAVAILABLE),
        (REPLICA, "replica", Code.CANCELLED),
        (REPLICA, "stale", Code.OK),
        (PRIMARY, "fallback", Code.OK),
    ):
        metrics.routing.attempt_finished(LIST_SPLITS, one.address, one.role, route=route, code=code)
    metrics.routing.ejected(REPLICA.address, BackendRole.REPLICA)
    calls = "metastore_proxy_backend_requests_total"
    for status, count in (("success", 2), ("error", 1), ("cancelled", 1)):
        assert await value(metrics, calls, backend=REPLICA.address, status=status) == count
    ejections = "metastore_proxy_backend_ejections_total"
    assert await value(metrics, ejections, backend=REPLICA.address) == 1
    routed = "metastore_proxy_routed_requests_total"
    assert await value(metrics, routed, route="replica", code="unavailable") == 1
    assert await value(metrics, "metastore_proxy_stale_responses_total", rpc="list_splits") == 1
    assert (metrics.routes["replica"].total, metrics.routes["replica"].failed) == (3, 1)


async def test_series_of_a_backend_begin_at_zero_and_go_when_it_leaves() -> None:
    node, calls = node_of(Role.ROUTER), "metastore_proxy_backend_requests_total"
    assert await value(node.metrics, calls, backend=REPLICA.address, status="error") == 0
    node.client.backends = lambda: [PRIMARY]
    # A call that was in flight ends after its backend has left.
    node.metrics.routing.attempt_finished(
        LIST_SPLITS, REPLICA.address, REPLICA.role, route="replica", code=Code.OK
    )
    assert await value(node.metrics, calls, backend=REPLICA.address) is None
    assert await value(node.metrics, calls, backend=PRIMARY.address) == 0
    node.client.backends = lambda: [PRIMARY, REPLICA]
    assert await value(node.metrics, calls, backend=REPLICA.address) == 0


@pytest.mark.parametrize(
    ("name", "labels", "expected"),
    [
        ("eligibility", {"backend": REPLICA.address, "reason": "too_old"}, 1),
        ("eligibility", {"backend": REPLICA.address, "reason": "eligible"}, 0),
        ("eligibility", {"backend": PRIMARY.address, "reason": "eligible"}, 1),
        ("lag_seconds", {"backend": REPLICA.address}, 12.5),
        ("lag_seconds", {"backend": PRIMARY.address}, None),
    ],
)
async def test_backends_show_why_they_get_no_reads(
    name: str, labels: dict[str, str], expected: float | None
) -> None:
    metrics = node_of(Role.ROUTER).metrics
    assert await value(metrics, f"metastore_proxy_backend_{name}", **labels) == expected


async def test_a_blocked_event_loop_shows() -> None:
    metrics = Metrics(Role.ROUTER)
    watching = asyncio.create_task(metrics.watch_event_loop())
    await asyncio.sleep(0)
    time.sleep(1.2)  # noqa: ASYNC251 - this is what is measured
    await asyncio.sleep(0.05)
    watching.cancel()
    name = "metastore_proxy_event_loop_lag_seconds_bucket"
    assert await value(metrics, name, le="0.1") == 0
    assert await value(metrics, name, le="+Inf") == 1


async def test_an_idle_event_loop_is_measured_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    metrics, pauses = Metrics(Role.ROUTER), []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 2:
            metrics.request_finished(LIST_SPLITS, Code.OK, 0.001)
        if len(pauses) == 4:
            raise asyncio.CancelledError

    with monkeypatch.context() as patch, pytest.raises(asyncio.CancelledError):
        patch.setattr(asyncio, "sleep", sleep)
        await metrics.watch_event_loop()
    assert pauses == [1.0, 10.0, 1.0, 10.0]


def test_help_and_types_are_complete() -> None:
    assert {series.type for series in SERIES.values()} == {"counter", "gauge", "histogram"}
    for name, series in SERIES.items():
        assert series.help.endswith(".")
        assert name.endswith("_total") == (series.type == "counter")
        assert bool(series.buckets) == (series.type == "histogram")
