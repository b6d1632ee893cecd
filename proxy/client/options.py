"""The client's settings, and what they mean to a gRPC channel.

Facts: the reconnect back-off of gRPC's core grows to two minutes unless it is bounded; a stopped
peer is noticed by `grpc.http2.ping_timeout_ms` (`grpc.keepalive_timeout_ms` has no effect); a
channel accepts gzip by default, and Quickwit's nodes then compress every answer.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Final, Self

import grpc

from proxy.config import NodeConfig
from proxy.tls import TlsFiles

_MIB: Final = 1024 * 1024
_MAX_INT: Final = 0x7FFFFFFF  # the library's limits are 32-bit numbers
_FRAMING: Final = 64 * 1024  # room around a message that is exactly as large as the limit
_MAX_METADATA: Final = 64 * 1024  # Quickwit does not cut an error that names many splits


@dataclass(frozen=True, kw_only=True)
class ClientOptions:
    """Settings with defaults that suit one data centre. Times are seconds, sizes are bytes.

    max_lag               bound on the age of every answer of a replica; None for no bound
    serve_stale           whether a replica over its bound answers (route `stale`) when no primary
                          can. A position that a call asks for is never overridden
    fallback_concurrency  how many reads primaries take at once in place of replicas
    freshness_interval    between two questions for a backend's WAL position, while calls are made
    availability_zone     replicas of this zone are preferred; None for no preference

    max_message_size      of a request or a response message
    hold_bytes            how much of a stream is held back, so that it can be repeated elsewhere
    connect_timeout       how long a call waits while no backend can take it
    busy_timeout          how long a read is tried again while every backend is too busy for it
    settle_timeout        how long `open` waits for the first answers of the backends
    ping_interval         of silence until a backend is pinged; at least `freshness_interval`
    resolve_interval      between two resolutions of a `dns:///` name
    drain_timeout         how long calls may go on with a backend that left
    """

    max_lag: float | None = None
    serve_stale: bool = True
    fallback_concurrency: int = 32
    freshness_interval: float = 0.25
    availability_zone: str | None = None
    max_message_size: int = 20 * _MIB
    hold_bytes: int = _MIB
    connect_timeout: float = 5.0
    busy_timeout: float = 2.0
    settle_timeout: float = 0.5
    ping_interval: float = 1.0
    resolve_interval: float = 5.0
    drain_timeout: float = 30.0

    def __post_init__(self) -> None:
        for item in fields(self):
            value = getattr(self, item.name)
            if isinstance(value, int | float) and not value >= 0:
                raise ValueError(f"option `{item.name}` must not be negative, got {value!r}")

    @classmethod
    def from_config(cls, config: NodeConfig) -> Self:
        """Return the options that a node's configuration sets."""
        proxy = config.proxy
        return cls(
            max_lag=proxy.max_lag,
            serve_stale=proxy.serve_stale,
            fallback_concurrency=proxy.fallback_concurrency,
            freshness_interval=proxy.freshness_interval,
            # A replica's node seldom forwards, and pings would be a sixth of its idle work.
            ping_interval=5.0 if config.role.has_database else cls.ping_interval,
            availability_zone=config.availability_zone,
            max_message_size=config.grpc.max_message_size,
        )

    def create_channel(
        self, address: str, authority: str | None, tls: TlsFiles | None = None
    ) -> grpc.aio.Channel:
        """Return a channel to `address`; `authority` is the name that it was resolved from."""
        message_size = min(self.max_message_size + _FRAMING, _MAX_INT)
        ping_interval = max(self.ping_interval, self.freshness_interval)
        arguments: list[tuple[str, Any]] = [
            ("grpc.max_receive_message_length", message_size),
            ("grpc.max_send_message_length", message_size),
            ("grpc.max_metadata_size", _MAX_METADATA),
            ("grpc.absolute_max_metadata_size", 2 * _MAX_METADATA),
            ("grpc.compression_enabled_algorithms_bitset", 1),
            ("grpc.initial_reconnect_backoff_ms", 100),
            # Despite its name this bounds one attempt to connect.
            ("grpc.min_reconnect_backoff_ms", 1500),
            ("grpc.max_reconnect_backoff_ms", 1000),
            (
                "grpc.keepalive_time_ms",
                round(1000 * ping_interval),
            ),
            ("grpc.http2.ping_timeout_ms", 1000),
            ("grpc.keepalive_permit_without_calls", 1),
            ("grpc.http2.max_pings_without_data", 0),
            # Clients of one process must not share a connection and its back-off.
            ("grpc.use_local_subchannel_pool", 1),
            # Nodes are reached directly, whatever the environment says of web traffic.
            ("grpc.enable_http_proxy", 0),
        ]
        if authority is not None:
            arguments.append(("grpc.default_authority", authority))
        if tls is None:
            return grpc.aio.insecure_channel(address, options=arguments)
        # Later arguments replace earlier ones.
        arguments += tls.channel_options()
        return grpc.aio.secure_channel(address, tls.channel_credentials(), options=arguments)


DEFAULT_OPTIONS: Final = ClientOptions()
