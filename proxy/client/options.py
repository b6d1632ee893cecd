"""Client-wide and per-call options."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final, Self, TypedDict

from proxy.client.arguments import unsigned
from proxy.client.durations import Duration, DurationField
from proxy.config import NodeConfig
from proxy.routing.consistency import Consistency

_MIB: Final = 1024 * 1024
# A node must know how much each forwarded stream can hold, to count it toward its response budget.
# A stream transfers at most this much per round trip.
NODE_RECEIVE_WINDOW_BYTES: Final = 2 * _MIB
_ROUTER_PING_INTERVAL_SECONDS: Final = 1.0
# Replica nodes rarely forward calls, and each of them monitors all the others. To keep that
# traffic low, they poll and ping less often than routers do.
_PEER_POLL_INTERVAL_SECONDS: Final = 1.0
_PEER_PING_INTERVAL_SECONDS: Final = 5.0
_MIN_POLLS_PER_MAX_LAG: Final = 4


@dataclass(frozen=True, kw_only=True)
class ClientOptions:
    """Client settings, whose defaults suit an application.

    Pass durations in seconds or as a `timedelta`. The attributes always return seconds.

    Attributes:
        max_lag: Avoid replicas with more lag than this. If None, only the nodes' own limit applies.
            Set it if the cluster has Quickwit's own read replicas, which report no lag and then
            serve only as a last resort. A value above the nodes' limit can return data that they
            mark as stale.
        serve_stale: Whether to accept data that exceeds `max_lag` when no node has fresher data.
            This never overrides a call's own `max_lag`, or `Consistency.READ_YOUR_WRITES`.
            It has no effect if `max_lag` is None.
        fallback_concurrency: Maximum concurrent reads that primaries serve in place of replicas.
        freshness_interval: How often each backend's lag is polled. An idle client polls healthy
            backends only about every 10 seconds.
        availability_zone: Prefer replicas in this zone.
        max_message_size: Maximum size of a request or response message, in bytes.
        stream_buffer_size: How many bytes `rpc.list_splits` buffers before it returns the first
            message. Up to that point, a failed stream can be retried transparently.
        connect_timeout: How long a call waits for a backend to become available.
        busy_timeout: How long a read is retried while all backends are overloaded.
        settle_timeout: How long `open` waits for the backends' first responses.
        ping_interval: Idle time before a keepalive ping. It is raised to `freshness_interval` if it
            is shorter.
        resolve_interval: How often `dns:///` names are resolved.
        drain_timeout: How long calls may continue on a backend after it has been removed.
        database_set: For nodes only. It restricts forwarding to peers that serve the same indexes.
        is_application: Leave this true in an application. Nodes set it to false, because they can
            assume a fast network. If false, the client drops an unresponsive connection within
            seconds, polls even while idle, and limits how much of a stream gRPC buffers.
    """

    max_lag: DurationField[float | None] = DurationField(None)
    serve_stale: bool = True
    fallback_concurrency: int = 32
    freshness_interval: DurationField[float] = DurationField(0.25)
    availability_zone: str | None = None
    max_message_size: int = 20 * _MIB
    stream_buffer_size: int = _MIB
    connect_timeout: DurationField[float] = DurationField(5.0)
    busy_timeout: DurationField[float] = DurationField(2.0)
    settle_timeout: DurationField[float] = DurationField(0.5)
    ping_interval: DurationField[float] = DurationField(30.0)
    resolve_interval: DurationField[float] = DurationField(5.0)
    drain_timeout: DurationField[float] = DurationField(30.0)
    database_set: str | None = None
    is_application: bool = True

    def __post_init__(self) -> None:
        for name in ("fallback_concurrency", "max_message_size", "stream_buffer_size"):
            unsigned(name, getattr(self, name))

    @classmethod
    def from_config(cls, config: NodeConfig) -> Self:
        """Return the options that a node uses to call other nodes."""
        proxy = config.proxy
        poll_interval = proxy.freshness_interval
        ping_interval = _ROUTER_PING_INTERVAL_SECONDS
        if config.role.uses_database:
            peer_interval = _PEER_POLL_INTERVAL_SECONDS
            if proxy.max_lag is not None:
                # A peer must not appear stale merely because its last poll is old.
                peer_interval = min(peer_interval, proxy.max_lag / _MIN_POLLS_PER_MAX_LAG)
            poll_interval = max(poll_interval, peer_interval)
            ping_interval = _PEER_PING_INTERVAL_SECONDS
        return cls(
            max_lag=proxy.max_lag,
            serve_stale=proxy.serve_stale,
            fallback_concurrency=proxy.fallback_concurrency,
            freshness_interval=poll_interval,
            ping_interval=ping_interval,
            availability_zone=config.availability_zone,
            max_message_size=config.grpc.max_message_size,
            database_set=config.database_set if config.role.is_read_only else None,
            is_application=False,
        )

    @classmethod
    def for_command(cls, config: NodeConfig) -> Self:
        """Return the options of a command, which has a node's config but may run far from it."""
        return replace(
            cls.from_config(config), ping_interval=cls.ping_interval, is_application=True
        )


DEFAULT_OPTIONS: Final = ClientOptions()


class CallOptions(TypedDict, total=False):
    """Keyword arguments accepted by every call. Durations are seconds or a `timedelta`.

    Attributes:
        timeout: Time limit for all attempts together. The default is 60 seconds for a list of
            splits, and 10 seconds for any other call. `math.inf` removes the limit. Looking up the
            UID for an index ID is a separate call, with its own time limit.
        metadata: gRPC metadata as (key, value) pairs or a mapping. Keys are converted to lowercase.
            A consistency level set here overrides `consistency`.
        consistency: Overrides the client's consistency level.
        max_lag: Fail rather than return data that lags by more than this. Without a heartbeat, a
            standby's lag is only an estimate, so a read can return older data.
        allow_replica: Let a replica serve a read that normally requires the primary: index
            statistics, delete tasks, splits with pending deletes, shards and index templates.
    """

    timeout: Duration | None
    metadata: Collection[tuple[str, str | bytes]] | Mapping[str, str | bytes] | None
    consistency: Consistency | None
    max_lag: Duration | None
    allow_replica: bool
