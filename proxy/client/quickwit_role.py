"""Tells Quickwit's own read replica from its metastore node, which serves the same gRPC service.

Only `GetDebugInfo` reveals a node's services. See `quickwit-serve/src/developer_api/server.rs` in
Quickwit 0.9.0. The response includes the node's config, so it must never be logged.
"""

from __future__ import annotations

import asyncio
from typing import Final

import grpc
import msgspec
from google.protobuf.message import DecodeError

from proxy.client.channel import BackendChannel
from proxy.roles import Role

ROLE_TIMEOUT_SECONDS: Final = 2.0
# The timeout passes in steps, so that a pause of the event loop, as between the calls of a
# synchronous script, cannot use it up and turn a read replica into a primary.
_TIMEOUT_STEPS: Final = 20


class _NodeConfig(msgspec.Struct):
    enabled_services: list[str]


class _DebugInfo(msgspec.Struct):
    node_config: _NodeConfig


async def is_read_replica(channel: BackendChannel) -> bool:
    """Return whether a node reports that it is a read replica.

    The API is meant for debugging, so the result is false if it fails, is slow or has changed.
    """
    async with asyncio.TaskGroup() as tasks:
        request = tasks.create_task(_fetch_services(channel))
        for _ in range(_TIMEOUT_STEPS):
            await asyncio.wait({request}, timeout=ROLE_TIMEOUT_SECONDS / _TIMEOUT_STEPS)
            if request.done():
                services = request.result()
                return Role.READ_REPLICA.value in services and Role.METASTORE.value not in services
        request.cancel()
    return False


async def _fetch_services(channel: BackendChannel) -> list[str]:
    try:
        # Naming a service leaves out the state of the control plane and of the ingester.
        document = await channel.get_debug_info(Role.METASTORE.value)
        return msgspec.json.decode(document, type=_DebugInfo).node_config.enabled_services
    except (grpc.aio.AioRpcError, DecodeError, msgspec.DecodeError, UnicodeError, RecursionError):
        return []
