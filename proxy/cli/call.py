"""The `call` command: build one request, send it, and print the response."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, TypeAlias, cast

import click
import msgspec
from google.protobuf.message import Message

from proxy.addresses import Target, join_address
from proxy.cli.errors import describe_origin
from proxy.cli.messages import JsonObject, message_from_json, message_to_json
from proxy.cli.node_client import NodeClient, find_grpc_address
from proxy.cli.output import ResponsePrinter
from proxy.client import ClientOptions, Index, MetastoreClient, ResponseInfo
from proxy.client.arguments import index_key, index_patterns, split_query
from proxy.client.quickwit_role import ROLE_TIMEOUT_SECONDS
from proxy.config import NodeConfig, config_path, load_config
from proxy.errors import InvalidArgument
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.rpcs import RPCS, Rpc

# A Quickwit seed that does not report its role counts as a primary only after the role's timeout.
_CONNECT_TIMEOUT_SECONDS: Final = ROLE_TIMEOUT_SECONDS + 1.0

# The signature of `NodeClient.call`.
_Send: TypeAlias = Callable[[Rpc, Message, float | None, Callable[[Any], None]], Awaitable[str]]


@dataclass(frozen=True)
class SplitOptions:
    """The command-line options that filter splits. Times are Unix timestamps."""

    states: tuple[str, ...] = ()
    since: int | None = None
    until: int | None = None
    tags: tuple[str, ...] = ()
    limit: int | None = None


def build_request(rpc: Rpc, request_json: str, index: str | None, splits: SplitOptions) -> Message:
    """Build a request from the command line, except for the index UID, which may need a lookup.

    Raises:
        click.UsageError: The JSON is invalid, or an option does not apply to the RPC.
    """
    descriptor = rpc.request_type.DESCRIPTOR
    fields = descriptor.fields_by_name
    if index is not None:
        _validate_index(rpc, index)
    if splits != SplitOptions() and "query_json" not in fields:
        raise click.UsageError(f"{rpc.name} does not support split filters")
    if splits.tags and "index_uid" in fields:
        raise click.UsageError(f"{rpc.name} does not support --tag: set `query_json.tag_service`")
    if "index_uid" in fields and request_json == "{}" and not index:
        raise click.UsageError(f"{rpc.name} requires --index")

    try:
        document = msgspec.json.decode(request_json, type=JsonObject)
        if "index_id_patterns" in fields:
            document.setdefault("index_id_patterns", [index or "*"])
        if "query_json" in fields:
            document["query_json"] = _build_query(rpc, splits, document.get("query_json", {}))
        return message_from_json(rpc.request_type, document)
    except (ValueError, OverflowError, RecursionError) as error:
        raise click.UsageError(f"invalid {descriptor.name}: {error}") from None


def _validate_index(rpc: Rpc, index: str) -> None:
    fields = set(rpc.request_type.DESCRIPTOR.fields_by_name)
    if fields.isdisjoint({"index_id_patterns", "index_uid", "query_json"}):
        raise click.UsageError(f"{rpc.name} does not support --index: pass the request as JSON")
    if not index:
        raise click.UsageError("--index is empty: pass an index ID, or omit the option")
    if not index.isprintable():
        raise click.UsageError("--index must contain only printable characters")
    validate = index_patterns if "index_id_patterns" in fields else index_key
    try:
        validate(index)
    except InvalidArgument as error:
        raise click.UsageError(f"invalid --index: {error.message}") from None


def _build_query(rpc: Rpc, splits: SplitOptions, overrides: object) -> JsonObject:
    """Combine the filter options with the request's own `query_json`, which takes precedence."""
    if isinstance(overrides, str):
        overrides = msgspec.json.decode(overrides)
    if not isinstance(overrides, dict):
        raise ValueError("field `query_json` must be an object")
    query = split_query(
        states=splits.states or None,
        time_range=(splits.since, splits.until),
        tags=splits.tags or None,
        limit=splits.limit,
    )
    if rpc.name != "ListSplits":
        # Metrics and sketch queries have no sort order.
        del query["sort_by"]
    return query | overrides


async def send_request(
    rpc: Rpc,
    request: Message,
    *,
    index: str | None,
    nodes: Sequence[Target],
    route: bool,
    config_file: str | None,
    timeout: float | None,
    as_json: bool,
) -> int:
    """Send a request from `build_request` and print the response.

    Args:
        request: The request, without its index UID.
        index: The ID or UID of the index that the request applies to, if any.
        nodes: The one node to query or, with `route`, the nodes through which to discover the
            cluster. If empty, they come from the config.
        route: Whether to select the serving node as the routing client does.
        timeout: Time limit in seconds, or None for the RPC's default.
        as_json: Print JSON even on a terminal.

    Returns:
        The exit status.
    """
    config = load_config(config_path(config_file), is_node=False)
    printer = ResponsePrinter(rpc.name, as_json=as_json, has_index=bool(index))
    async with AsyncExitStack() as stack:
        send: _Send
        if route:
            client = MetastoreClient(
                *await _seed_addresses(nodes, config),
                allow_writes=not rpc.is_read,
                options=replace(
                    ClientOptions.for_command(config), connect_timeout=_CONNECT_TIMEOUT_SECONDS
                ),
                tls=config.grpc.tls,
            )
            send = partial(_send_routed, await stack.enter_async_context(client))
        else:
            send = NodeClient(await find_grpc_address(nodes[0], config), config).call
        if index and "index_id_patterns" not in request.DESCRIPTOR.fields_by_name:
            request = _with_index_uid(request, await _resolve_uid(send, index, timeout))
        printer.print_summary(await send(rpc, request, timeout, printer.print))
    return 0


async def _send_routed(
    client: MetastoreClient,
    rpc: Rpc,
    request: Message,
    timeout: float | None,
    on_message: Callable[[Any], None],
) -> str:
    """Like `NodeClient.call`, but let the client select the node."""
    if rpc.is_streaming:
        async with client.rpc.stream(rpc.name, request, timeout=timeout) as stream:
            async for message in stream:
                on_message(message)
            info = cast("ResponseInfo", stream.info)
    else:
        response = await client.rpc.call(rpc.name, request, timeout=timeout)
        on_message(response.message)
        info = response.info
    return describe_origin(info.served_by, info.route, info.lag, is_estimate=info.is_lag_estimate)


async def _resolve_uid(send: _Send, index: str, timeout: float | None) -> str:
    if ":" in index:
        return index
    responses: list[pb.IndexMetadataResponse] = []
    request = pb.IndexMetadataRequest(index_id=index)
    await send(RPCS["IndexMetadata"], request, timeout, responses.append)
    return msgspec.json.decode(responses[0].index_metadata_serialized_json, type=Index).uid


async def _seed_addresses(nodes: Sequence[Target], config: NodeConfig) -> list[str]:
    """Return the gRPC addresses through which to discover the cluster."""
    if nodes:
        targets = await asyncio.gather(*(find_grpc_address(node, config) for node in nodes))
        return [str(target) for target in targets]
    if backends := [*config.proxy.primary, *config.proxy.replicas]:
        return backends
    if config.grpc_listen_port == 0:
        raise click.UsageError("--node is required when `grpc_listen_port` is 0")
    return [join_address(config.local_address, config.grpc_listen_port)]


def _with_index_uid(request: Message, index_uid: str) -> Message:
    fields = request.DESCRIPTOR.fields_by_name
    document = message_to_json(request)
    if "index_uid" in fields:
        document["index_uid"] = index_uid
    if isinstance(request, pb.ListSplitsRequest):
        document["query_json"]["index_uids"] = [index_uid]
    elif "query_json" in fields:
        # Metrics and sketch queries take a single index.
        document["query_json"]["index_uid"] = index_uid
    return message_from_json(type(request), document)
