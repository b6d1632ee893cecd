"""The subcommand `call`: one call through the routing client, and who served it."""

from __future__ import annotations

import time
from argparse import Namespace
from base64 import urlsafe_b64encode
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from difflib import get_close_matches
from typing import Any, Final

import msgspec
from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from proxy.addresses import join_address
from proxy.cli.output import ULIDS, Printer, convert, holds_json
from proxy.cli.problems import describe_origin
from proxy.client import ClientOptions, MetastoreClient
from proxy.client.arguments import split_query
from proxy.config import ConfigError, config_path, load_config
from proxy.config.values import parse_duration
from proxy.ids import decode_ulid, index_uid_message
from proxy.rpcs import RPCS, Rpc

# Seconds that a call waits for a node that cannot be reached.
_PATIENCE: Final = 1.0


async def run(options: Namespace) -> int:
    """Make one call; print the answer, and on standard error who served it."""
    rpc = _find_rpc(options.rpc)
    if not (rpc.is_read or options.allow_writes):
        raise ConfigError(f"{rpc.name} is a write: repeat the command with --allow-writes")
    request, printer = _read_request(rpc, options), Printer(rpc.name, as_json=options.json)
    async with _create_client(options) as client:
        if options.index and "index_id_patterns" not in request.DESCRIPTOR.fields_by_name:
            await _set_index(client, request, options.index)
        if rpc.is_streaming:
            async with client.rpc.stream(rpc.name, request, timeout=options.timeout) as stream:
                async for message in stream:
                    printer.print(message)
                served = stream.info
        else:
            answer = await client.rpc.call(rpc.name, request, timeout=options.timeout)
            printer.print(answer.message)
            served = answer.info
    if served is not None:
        printer.finish(describe_origin(served))
    return 0


def _find_rpc(text: str) -> Rpc:
    """Return the RPC that a text names, also as `list_splits` or `list-splits`."""
    known = {name.lower(): rpc for name, rpc in RPCS.items()}
    name = text.replace("-", "").replace("_", "").lower()
    if name in known:
        return known[name]
    like = [one for one in known if one.startswith(name)] or get_close_matches(name, known)
    names = " or ".join(known[one].name for one in like)
    hint = f"did you mean {names}?" if like else f"there are {', '.join(RPCS)}"
    raise ConfigError(f"{text!r} is no RPC: {hint}")


def _create_client(options: Namespace) -> MetastoreClient:
    """Return a client for the nodes that are named, else for the one on this host."""
    config = load_config(config_path(options.config), is_node=False)
    own = join_address(config.local_address, config.grpc_listen_port)
    try:
        return MetastoreClient(
            *(options.node or (*config.proxy.primary, *config.proxy.replicas) or (own,)),
            allow_writes=bool(options.allow_writes),
            options=replace(ClientOptions.from_config(config), connect_timeout=_PATIENCE),
            tls=config.grpc.tls,
        )
    except ValueError as error:
        raise ConfigError(f"--node: {error}") from None


def _read_request(rpc: Rpc, options: Namespace) -> Message:
    """Return the request of the JSON document and the options, but for the UID of an index."""
    request = rpc.request_type()
    fields = set(request.DESCRIPTOR.fields_by_name)
    times = _seconds(options.since), _seconds(options.until)
    conditions = split_query(options.state, times, options.tag, limit=options.limit)
    if options.index and not fields & {"index_id_patterns", "index_uid", "query_json"}:
        raise ConfigError(f"{rpc.name} takes no --index: write it into the JSON document")
    if conditions != split_query() and "query_json" not in fields:
        raise ConfigError(f"{rpc.name} lists no splits: it takes --index alone")
    if options.tag and "index_uid" in fields:
        raise ConfigError(f"{rpc.name} takes no --tag: write `tag_service` into `query_json`")
    if "index_uid" in fields and options.request == "{}" and not options.index:
        raise ConfigError(f"{rpc.name} needs an index: name it with --index")
    try:
        document = msgspec.json.decode(options.request, type=dict[str, Any])
        if "index_id_patterns" in fields:
            document.setdefault("index_id_patterns", [options.index or "*"])
        if "query_json" in fields:
            given = document.get("query_json", {})
            given = msgspec.json.decode(given) if isinstance(given, str) else given
            document["query_json"] = conditions | given
        document = convert(request.DESCRIPTOR, document, _write_value)
        return json_format.ParseDict(document, request)
    except (ValueError, TypeError, AttributeError, json_format.ParseError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(f"the request is no {request.DESCRIPTOR.name}: {reason}") from None


def _write_value(field: FieldDescriptor, value: Any) -> Any:
    """Return a value as protobuf's JSON has it."""
    if field.message_type is not None:
        return json_format.MessageToDict(index_uid_message(value))
    if holds_json(field) and not isinstance(value, str):
        return msgspec.json.encode(value).decode()
    if field.type != field.TYPE_BYTES:
        return value
    raw = decode_ulid(value) if field.name in ULIDS else value.encode()
    return urlsafe_b64encode(raw).decode()


async def _set_index(client: MetastoreClient, request: Any, index: str) -> None:
    """Set the UID in a request, for an index given by that or by its ID."""
    uid = index if ":" in index else (await client.get_index(index)).uid
    fields = request.DESCRIPTOR.fields_by_name
    if "index_uid" in fields:
        request.index_uid.CopyFrom(index_uid_message(uid))
    if "query_json" in fields:
        query = msgspec.json.decode(request.query_json)
        # Queries for splits name a list of indexes, those for metrics splits one.
        query |= {"index_uids": [uid], "index_uid": uid}
        request.query_json = msgspec.json.encode(query).decode()


def _seconds(text: str | None) -> int | None:
    """Return the Unix seconds of a time: given as such, as a date, or as how long ago it was."""
    if text is None or text.isdecimal():
        return None if text is None else int(text)
    with suppress(ValueError):
        return int(time.time() - parse_duration(text))
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        forms = "2026-12-31, 2026-12-31T23:59, or 2h for two hours ago"
        raise ConfigError(f"{text!r} is no time: write it as {forms}") from None
    return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp())
