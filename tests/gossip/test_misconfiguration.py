"""Warnings from the heartbeat in the database and from gossip."""

from __future__ import annotations

from dataclasses import replace

import pytest

from proxy.gossip.misconfiguration import (
    MAX_HEARTBEAT_AGE,
    WRITER_TIMEOUT,
    MisconfigurationDetector,
)
from proxy.gossip.view import ClusterView, MemberStatus
from proxy.replication.heartbeat import Heartbeat, HeartbeatWriter
from tests.gossip.support import cluster_view, member_view

ME = HeartbeatWriter("me", "cluster-a", 100, "10.0.0.1:7280")
OTHER = HeartbeatWriter("other", "cluster-a", 90, "10.0.0.2:7280")
ALONE = cluster_view()
FOUND = member_view("other", "metastore")

NO_SEEDS = "gossip does not find it: set `peer_seeds` (or QW_PEER_SEEDS) to [10.0.0.2:7280]"
OTHER_CLUSTER = "its `cluster_id` is `cluster-b` and not `cluster-a`"
SAME_NODE_ID = "two nodes have the `node_id` `me`"


def warnings_after(
    writer: HeartbeatWriter | None,
    *,
    me: HeartbeatWriter = ME,
    view: ClusterView = ALONE,
    heartbeats: int = 20,
    age: float = 0.1,
    later: float = 0.0,
) -> tuple[str, ...]:
    """Return the warnings after a new heartbeat of a writer each second, and some time `later`."""
    detector = MisconfigurationDetector(me, discovery_time=3.0)
    for now in range(20):
        at = 1_000_000.0 + min(now, heartbeats - 1)
        detector.record_heartbeat(Heartbeat(at, 1, writer), age, float(now))
    return detector.warnings(view, 19.0 + later)


@pytest.mark.parametrize(
    ("writer", "view", "text"),
    [
        (OTHER, ALONE, NO_SEEDS),
        (OTHER, cluster_view(replace(FOUND, status=MemberStatus.DEAD)), NO_SEEDS),
        (
            replace(OTHER, gossip_address="127.0.0.1:7280"),
            ALONE,
            "other hosts do not find it: it listens on 127.0.0.1:7280 only",
        ),
        (replace(OTHER, cluster_id="cluster-b"), ALONE, OTHER_CLUSTER),
        (replace(OTHER, cluster_id="cluster-b", gossip_address=""), ALONE, OTHER_CLUSTER),
        (replace(OTHER, node_id="me", cluster_id="cluster-b"), ALONE, SAME_NODE_ID),
        # Gossip says the same.
        (replace(OTHER, node_id="me"), cluster_view(duplicates=("me",)), SAME_NODE_ID),
        (ME, cluster_view(refused_by=("10.0.0.7:7280",)), "the node at 10.0.0.7:7280 belongs to"),
        (ME, cluster_view(misplaced=("x",)), "node `x` has a loopback address"),
    ],
)
def test_what_does_not_fit_together(writer: HeartbeatWriter, view: ClusterView, text: str) -> None:
    (warning,) = warnings_after(writer, view=view)
    assert text in warning
    if view is ALONE:
        # It ends with its cause.
        assert warnings_after(writer, view=view, later=WRITER_TIMEOUT - 0.1) == (warning,)
        assert warnings_after(writer, view=view, later=WRITER_TIMEOUT) == ()


def test_what_fits_together() -> None:
    foreign = replace(OTHER, cluster_id="cluster-b")
    assert warnings_after(ME) == warnings_after(None) == ()
    assert warnings_after(OTHER, view=cluster_view(FOUND)) == ()
    # One of both is in no cluster on purpose.
    assert warnings_after(replace(OTHER, gossip_address="")) == ()
    assert warnings_after(OTHER, me=replace(ME, gossip_address="")) == ()
    # The last heartbeats of a run that has ended, and old ones that a standby replays.
    assert warnings_after(foreign, heartbeats=2) == ()
    assert warnings_after(foreign, age=MAX_HEARTBEAT_AGE + 0.1) == ()
