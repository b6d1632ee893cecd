"""The series that a node's parts show at each scrape."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from time import monotonic

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from proxy.roles import Role
from proxy.status.page import StatusSource
from proxy.telemetry.metrics import family, single


class NodeGauges(Collector):
    """Collects the series of the parts that a node has."""

    def __init__(self, node: StatusSource) -> None:
        self._node = node

    def collect(self) -> Iterator[Metric]:
        """Return the series as of now."""
        node, role = self._node, self._node.config.role
        readiness = node.readiness
        yield single("metastore_proxy_ready", readiness.is_ready)
        problems = [((name,), 1) for name in (*readiness.problems, *readiness.warnings)]
        yield family("metastore_proxy_problem", problems)
        # By these alerts find nodes that know no primary. In a cluster that only searches nobody
        # misses one.
        if (client := node.client) is not None and not node.config.proxy.search_only:
            limit, max_lag = client.fallback_limit, client.max_lag
            yield single("metastore_proxy_fallbacks_in_flight", client.fallbacks)
            yield single("metastore_proxy_fallbacks_limit", math.inf if limit is None else limit)
            yield single(
                "metastore_proxy_max_lag_seconds", math.inf if max_lag is None else max_lag
            )
            yield from node.metrics.routing.collect(client.backends())
        if node.database is not None:
            pool, kind = node.database.stats(), (role.metastore_kind,)
            yield family("quickwit_metastore_acquire_connections", [(kind, pool.waiting)])
            yield family("quickwit_metastore_active_connections", [(kind, pool.open)])
            yield family("quickwit_metastore_idle_connections", [(kind, pool.idle)])
            yield family("quickwit_metastore_max_connections", [(kind, pool.max)])
        if (monitor := node.monitor) is not None:
            yield single("metastore_proxy_replica_lag_seconds", monitor.lag)
            yield single("metastore_proxy_lsn_bytes", monitor.report.lsn)
            yield single(
                "metastore_proxy_heartbeat_age_seconds", monitor.report.heartbeat_age(monotonic())
            )
            if role.is_read_only:
                yield single("metastore_proxy_replica_not_in_recovery", monitor.report.is_promoted)
        if (copy := node.cache) is not None:
            yield single("metastore_proxy_cache_lag_seconds", copy.status.lag(time.monotonic()))
            yield single("metastore_proxy_cache_splits", copy.status.split_count)
        if node.config.proxy.gossip:
            members, events = node.membership.member_counts, node.membership.event_counts
            for state in ("live", "ready", "dead", "zombie"):
                yield single(f"quickwit_cluster_{state}_nodes", members.get(state, 0))
            if role is Role.METASTORE:
                yield single(
                    "metastore_proxy_searcher_fallback", bool(node.membership.fallback_reason)
                )
            counts = [((event,), count) for event, count in sorted(events.items())]
            yield family("metastore_proxy_gossip_events_total", counts)
        ports = {"grpc": node.grpc_tls, "rest": node.rest_tls}
        if files := {port: tls for port, tls in ports.items() if tls is not None}:
            reloads = sum(tls.reloads for tls in files.values())
            failed = sum(tls.failed_reloads for tls in files.values())
            counts = [(("success",), reloads), (("failure",), failed)]
            yield family("quickwit_tls_cert_reloads_total", counts)
            expiries = [((port,), tls.expiry) for port, tls in files.items()]
            yield family("metastore_proxy_tls_certificate_expiry_timestamp_seconds", expiries)
