"""A grpcio server that sends prebuilt bytes: the lowest cost that our transport allows.

It fetches each distinct request from a real node once, and replays the response afterward.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from functools import partial

import grpc

from proxy.rpcs import RPCS, SERVICE
from tests.bench.caller import Caller
from tests.bench.corpus import Request


async def serve(address: str, node_address: str) -> None:
    """Serve until the process is killed."""
    responses: dict[tuple[str, bytes], list[bytes]] = {}

    async def get_response(rpc: str, payload: bytes) -> list[bytes]:
        if (rpc, payload) not in responses:
            async with Caller(node_address) as caller:
                responses[rpc, payload] = await caller.fetch(Request(rpc, payload))
        return responses[rpc, payload]

    async def handle_unary(rpc: str, payload: bytes, _: grpc.aio.ServicerContext) -> bytes:
        [message] = await get_response(rpc, payload)
        return message

    async def handle_stream(rpc: str, payload: bytes, context: grpc.aio.ServicerContext) -> None:
        for message in await get_response(rpc, payload):
            await context.write(message)

    handlers: dict[str, grpc.RpcMethodHandler] = {}
    for name, rpc in RPCS.items():
        if rpc.is_streaming:
            handlers[name] = grpc.unary_stream_rpc_method_handler(partial(handle_stream, name))
        else:
            handlers[name] = grpc.unary_unary_rpc_method_handler(partial(handle_unary, name))
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(SERVICE, handlers)])
    server.add_insecure_port(address)
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    # A node also hides its modules from the garbage collector.
    gc.freeze()
    asyncio.run(serve(*sys.argv[1:]))
