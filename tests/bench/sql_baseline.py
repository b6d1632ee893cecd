"""A minimal baseline server for the SQL path: grpcio, an asyncpg pool, one SELECT and protobuf.

It serves `IndexMetadata`, and responds to any `ListSplits` with the splits of the small index.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Final

import asyncpg
import grpc

from proxy.metastore.split_rows import SPLIT_ROW_COLUMNS
from proxy.metastore.statements import statement
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import SERVICE
from tests.bench.corpus import SMALL_INDEX

_SELECT_INDEX: Final = statement("indexes/list", conditions="index_id = $1")
_SELECT_SPLITS: Final = f"""
SELECT {SPLIT_ROW_COLUMNS}
FROM splits WHERE index_uid = $1 AND split_state = 'Published'
"""


async def serve(address: str, uri: str) -> None:
    """Serve until the process is killed."""
    pool = await asyncpg.create_pool(uri, min_size=10, max_size=10, reset=_skip_reset)

    async def index_metadata(
        request: pb.IndexMetadataRequest, _: grpc.aio.ServicerContext
    ) -> pb.IndexMetadataResponse:
        row = await pool.fetchrow(_SELECT_INDEX, request.index_id)
        assert row is not None
        return pb.IndexMetadataResponse(index_metadata_serialized_json=row["index_metadata_json"])

    async def list_splits(_: pb.ListSplitsRequest, context: grpc.aio.ServicerContext) -> None:
        rows = await pool.fetch(_SELECT_SPLITS, SMALL_INDEX)
        documents = ",".join([row["split_metadata_json"] for row in rows])
        await context.write(pb.ListSplitsResponse(splits_serialized_json=f"[{documents}]"))

    handlers: dict[str, grpc.RpcMethodHandler] = {
        "IndexMetadata": grpc.unary_unary_rpc_method_handler(
            index_metadata,
            pb.IndexMetadataRequest.FromString,
            pb.IndexMetadataResponse.SerializeToString,
        ),
        "ListSplits": grpc.unary_stream_rpc_method_handler(
            list_splits, pb.ListSplitsRequest.FromString, pb.ListSplitsResponse.SerializeToString
        ),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    server.add_insecure_port(address)
    await server.start()
    await server.wait_for_termination()


async def _skip_reset(_: asyncpg.Connection) -> None:
    """Save the round trip that asyncpg spends on resetting a released connection."""


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
