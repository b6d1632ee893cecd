"""The first phase of a graceful shutdown: serving until callers have moved to other nodes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Final

from proxy.config import NodeConfig

# Callers are assumed to have left once no request has started for this long.
QUIET_PERIOD_SECONDS: Final = 0.3
# gRPC closes connections up to 10% later than `grpc.max_connection_age`.
_CONNECTION_AGE_JITTER: Final = 1.1
# Without a maximum connection age, callers that are still here may never leave.
_DEFAULT_LINGER_SECONDS: Final = 1.0
# The rest of the remaining time is kept for requests in flight. With the chart's defaults, this
# share still covers a router's maximum connection age.
_MAX_LINGER_SHARE: Final = 2 / 3


async def wait_for_callers_to_leave(
    config: NodeConfig,
    *,
    propagation_time: float,
    count_requests: Callable[[], int],
    forced: asyncio.Event,
) -> None:
    """Wait until the cluster knows that the node is draining and requests have stopped arriving.

    Stopping the gRPC server earlier would cancel the requests that arrive while it shuts down. A
    caller that uses neither gossip nor health checks stays until its connection reaches
    `grpc.max_connection_age`.

    Args:
        propagation_time: Seconds that gossip needs to reach all members.
        count_requests: Returns the number of requests started so far.
        forced: Ends the wait immediately when set.
    """
    settings = config.proxy
    drain_deadline = time.monotonic() + settings.drain_timeout
    announcement_time = min(propagation_time, settings.drain_timeout / 2)
    if await _is_set_within(forced, max(settings.shutdown_delay, announcement_time)):
        return

    linger = _DEFAULT_LINGER_SECONDS
    if config.grpc.max_connection_age is not None:
        linger = config.grpc.max_connection_age * _CONNECTION_AGE_JITTER + QUIET_PERIOD_SECONDS
    now = time.monotonic()
    deadline = now + min(linger, _MAX_LINGER_SHARE * (drain_deadline - now))
    while time.monotonic() < deadline:
        previous_count = count_requests()
        if await _is_set_within(forced, QUIET_PERIOD_SECONDS) or count_requests() == previous_count:
            return


async def _is_set_within(event: asyncio.Event, seconds: float) -> bool:
    try:
        await asyncio.wait_for(event.wait(), seconds)
    except TimeoutError:
        return False
    return True
