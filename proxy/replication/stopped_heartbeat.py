"""Tells a stopped heartbeat from stopped replication. This affects reporting, but never routing."""

from __future__ import annotations

import time
from typing import Final

from proxy.postgres.connection import TrackedConnection
from proxy.postgres.heartbeat import Heartbeat
from proxy.postgres.lag import LagMeter
from proxy.replication.probe import ServerSample

# A heartbeat may have stopped once it is unchanged for this long, or for `max_lag` if that is less.
MAX_UNCHANGED_SECONDS: Final = 30.0
# The lag at which MetastoreProxyReplicationLag fires, however high `max_lag` is.
ALERT_LAG_SECONDS: Final = 300.0


class StoppedHeartbeatDetector:
    """Detects a heartbeat that no longer changes on a server that is current by its own account.

    A server that cannot know that it is behind, such as a cascading standby whose upstream standby
    is disconnected, looks the same.
    """

    def __init__(self, meter: LagMeter) -> None:
        self._meter = meter
        self._limit_seconds = min(meter.max_lag or MAX_UNCHANGED_SECONDS, MAX_UNCHANGED_SECONDS)
        self._heartbeat: Heartbeat | None = None
        self._changed_at = 0.0

    async def check(self, connection: TrackedConnection, sample: ServerSample) -> bool:
        """Return whether the heartbeat in a connection's latest sample has stopped.

        Driver errors propagate.
        """
        now = time.monotonic()
        heartbeat = sample.reading.heartbeat
        if heartbeat != self._heartbeat:
            # Its age would not do, because clock skew makes a running heartbeat look old.
            self._heartbeat = heartbeat
            self._changed_at = now
        if heartbeat is None or now - self._changed_at < self._limit_seconds:
            return False
        measured = sample.reading.freshness
        if self._meter.primary.has_heartbeat or measured is None:
            return False
        # With a high `max_lag`, the heartbeat may be written only every few minutes.
        if measured.lag(now) < min(self._meter.max_lag or 0.0, ALERT_LAG_SECONDS):
            return False
        server = sample.server
        if not server.in_recovery:
            # A promoted standby, a restored copy or a logical subscriber may have been left behind.
            return (heartbeat.identity, heartbeat.timeline) == (server.identity, server.timeline)
        freshness = await self._meter.estimate_standby(connection, server.incarnation, now)
        # If replication has stopped, this lag is about as long as the heartbeat has been unchanged.
        return freshness is not None and freshness.lag(now) < self._limit_seconds / 2
