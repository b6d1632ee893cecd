"""Asks a cluster's primary nodes which indexes they have.

This does not use the routing client, because a node that never forwards requests has none.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import Any, Final

import grpc
import msgspec
import zstandard
from google.protobuf.message import DecodeError

from proxy.addresses import parse_target
from proxy.client.channel import create_channel
from proxy.client.models import decompress
from proxy.client.options import ClientOptions
from proxy.config import NodeConfig
from proxy.gossip import Membership
from proxy.gossip.discovery import find_backends
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendRole
from proxy.rpcs import RPCS
from proxy.tls import TlsFiles

# The longest that a new node waits for its peers and its database before it compares itself.
DISCOVERY_TIMEOUT_SECONDS: Final = 5.0
_DISCOVERY_POLL_INTERVAL_SECONDS: Final = 0.05
_MAX_QUERIED_NODES: Final = 3

log = logging.getLogger(__name__)


class _IndexMetadata(msgspec.Struct):
    index_uid: str


class PrimaryNodes:
    """The primary nodes, ours or Quickwit's, that are in `proxy.primary` or ready in gossip."""

    def __init__(self, config: NodeConfig, membership: Membership, tls: TlsFiles | None) -> None:
        self._config = config
        self._membership = membership
        self._tls = tls

    @property
    def addresses(self) -> list[str]:
        """The gRPC addresses that are currently known."""
        view = self._membership.view
        backends = {} if view is None else find_backends(view)
        configured = [parse_target(target).address for target in self._config.proxy.primary]
        return configured + [
            address for address, backend in backends.items() if backend.role is BackendRole.PRIMARY
        ]

    async def discover(self) -> None:
        """Wait until a primary node is known, or gossip has had the time to find one."""
        deadline = time.monotonic() + DISCOVERY_TIMEOUT_SECONDS
        membership = self._membership
        while not self.addresses:
            is_finished = membership.has_found_peers or time.monotonic() > deadline
            # With the wrong cluster ID, a node cannot tell whether the cluster has a primary node.
            if is_finished and not membership.is_rejected:
                return
            await asyncio.sleep(_DISCOVERY_POLL_INTERVAL_SECONDS)

    async def list_index_uids(
        self, patterns: Sequence[str], timeout: float
    ) -> frozenset[str] | None:
        """Return the UIDs of the indexes that match ID patterns, or None if no node responds."""
        request = pb.ListIndexesMetadataRequest(index_id_patterns=patterns).SerializeToString()
        addresses = self.addresses[:_MAX_QUERIED_NODES]
        calls = [self._call(address, request, timeout) for address in addresses]
        responses = [uids for uids in await asyncio.gather(*calls) if uids is not None]
        return frozenset[str]().union(*responses) if responses else None

    async def _call(self, address: str, request: bytes, timeout: float) -> list[str] | None:
        options = ClientOptions.from_config(self._config)
        try:
            async with create_channel(address, options, tls=self._tls) as channel:
                method: Any = channel.unary_unary(RPCS["ListIndexesMetadata"].path)
                payload = await method(request, timeout=timeout)
            return await asyncio.to_thread(_parse_index_uids, payload)
        except (grpc.RpcError, DecodeError, zstandard.ZstdError, msgspec.DecodeError) as error:
            log.debug("cannot list the indexes", extra={"backend": address, "reason": str(error)})
            return None


def _parse_index_uids(payload: bytes) -> list[str]:
    response = pb.ListIndexesMetadataResponse.FromString(payload)
    text = decompress(response.indexes_metadata_json_zstd) or response.indexes_metadata_json_opt
    indexes = msgspec.json.decode(text or "[]", type=list[_IndexMetadata])
    return [index.index_uid for index in indexes]
