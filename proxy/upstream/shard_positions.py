"""Asks a primary node, ours or Quickwit's, how far the ingest API's shards are published."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from proxy import errors, ids
from proxy.metastore.ingest_queues import INGEST_SOURCE_ID, ShardKey
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import RPCS

# Quickwit's nodes build a subquery for each index, and ours handle a request without yielding.
INDEXES_PER_REQUEST: Final = 100


def batch_requests(index_uids: Sequence[str]) -> Iterator[pb.ListShardsRequest]:
    """Yield the requests for the shards of some indexes."""
    for start in range(0, len(index_uids), INDEXES_PER_REQUEST):
        request = pb.ListShardsRequest()
        for index_uid in index_uids[start : start + INDEXES_PER_REQUEST]:
            message = ids.index_uid_message(index_uid)
            request.subrequests.add(index_uid=message, source_id=INGEST_SOURCE_ID)
        yield request


async def list_positions(
    channel: grpc.aio.Channel, request: pb.ListShardsRequest, timeout: float
) -> dict[ShardKey, str]:
    """Return the position of each shard that a node lists.

    Raises:
        grpc.aio.AioRpcError: The call failed.
        DecodeError: The response is malformed.
    """
    method: Any = channel.unary_unary(RPCS["ListShards"].path)
    message = await method(request.SerializeToString(), timeout=timeout)
    positions = {}
    try:
        for source in pb.ListShardsResponse.FromString(message).subresponses:
            index_uid = ids.index_uid_text(source.index_uid)
            for shard in source.shards:
                key = ShardKey(index_uid, shard.shard_id.shard_id.decode())
                positions[key] = shard.publish_position_inclusive.position.decode()
    except (errors.InvalidArgument, UnicodeDecodeError) as error:
        raise DecodeError(str(error)) from error
    return positions
