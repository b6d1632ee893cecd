"""Forwards calls to other nodes without decoding the request or the response."""

from __future__ import annotations

import time
from contextlib import aclosing
from functools import partial
from secrets import token_hex
from typing import Final

from proxy import errors
from proxy.client import MetastoreClient, ResponseInfo
from proxy.client.attempt import Attempt
from proxy.client.channel import BackendChannel
from proxy.client.client_call import ClientCall
from proxy.client.executor import BackendCall
from proxy.client.options import NODE_RECEIVE_WINDOW_BYTES
from proxy.client.watcher import POLL_TIMEOUT_SECONDS
from proxy.config import NodeConfig
from proxy.dispatch import SLOW_READ_SECONDS
from proxy.gossip import Membership
from proxy.roles import Role
from proxy.routing import consistency
from proxy.routing.consistency import Consistency
from proxy.routing.requirements import Requirements
from proxy.routing.retries import OverloadDetector
from proxy.rpcs import METADATA_TEXT, Metadata
from proxy.server.responses import end_to_end_metadata
from proxy.server.server_call import ResponseMessages, ServerCall
from proxy.telemetry.calls import REQUEST_ID

# More than any reasonable deployment needs.
MAX_HOPS: Final = 4
# Used when the caller sets no deadline, because the client would apply its own default.
MAX_TIMEOUT_SECONDS: Final = 86_400.0

_ORIGIN_KEYS: Final = (consistency.SERVED_BY, consistency.ROLE, consistency.ROUTE, consistency.LAG)

# On a replica node, demoting a peer moves other callers' reads to a stale cache, so a caller that
# gives up early must not count. `Dispatch` starts its clock slightly before the attempt does.
MIN_TIMEOUT_SECONDS: Final = 0.9 * SLOW_READ_SECONDS


class ForwardingHandler:
    """A `CallHandler` that forwards calls, along with their deadline, metadata and cancellation.

    To prevent loops, every node appends its name to `x-metastore-forwarded` and rejects calls that
    already carry that name.
    """

    def __init__(self, config: NodeConfig, client: MetastoreClient, membership: Membership) -> None:
        self._membership = membership
        self._client = client
        self._overload = OverloadDetector()
        self._node_id = config.node_id
        # The suffix keeps the name unique even if two nodes share an ID by mistake.
        self._hop_name = f"{config.node_id}/{token_hex(4)}"
        self._is_advertised_as_primary = (
            config.role is Role.ROUTER and Role.METASTORE.value in config.proxy.router.advertise_as
        )

    async def handle(self, call: ServerCall) -> ResponseMessages:
        """Forward a call to the node that the client selects."""
        outgoing = self._client.rpc.new_call(
            call.method,
            call.payload,
            timeout=_timeout(call),
            metadata=self._outgoing_metadata(call),
        )
        _link(call, outgoing)
        outgoing.on_no_capacity = partial(self._on_no_capacity, call)
        attempt = await self._client.executor.execute(outgoing)
        async with aclosing(self.read_response(call, attempt)) as messages:
            async for message in messages:
                yield message

    def prepare_read(self, call: ServerCall, requirements: Requirements) -> BackendCall:
        """Return a read's access to the peers. It does not wait for one to connect."""
        outgoing = ClientCall(
            call.method,
            call.payload,
            requirements,
            timeout=_timeout(call),
            metadata=self._outgoing_metadata(call),
        )
        _link(call, outgoing)
        outgoing.on_no_capacity = partial(self._on_no_capacity, call)
        return BackendCall(
            self._client.executor, outgoing, connect_timeout=0.0, min_timeout=MIN_TIMEOUT_SECONDS
        )

    async def read_response(self, call: ServerCall, attempt: Attempt) -> ResponseMessages:
        """Yield the messages of another node's response, and pass on its metadata."""
        _relay_origin(call, attempt.info)
        was_complete = attempt.is_complete
        unread_bytes = attempt.buffered_bytes
        async with aclosing(self._client.executor.read(attempt)) as messages:
            async for message in messages:
                unread_bytes = max(0, unread_bytes - len(message))
                # If the buffers counted before the first message, a few slow lists could use up
                # the response budget, and block small lists.
                call.buffered_bytes = unread_bytes
                if not attempt.is_complete:
                    call.buffered_bytes += NODE_RECEIVE_WINDOW_BYTES
                yield message
        if not was_complete:
            _relay_origin(call, attempt.info)

    def _on_no_capacity(self, call: ServerCall) -> bool:
        """Record that a read found no capacity, and return whether it may wait for some.

        A search starts with a unary read. Rejecting that wastes nothing, whereas rejecting the
        search's list would waste the first read.
        """
        is_lasting = self._overload.record_no_capacity(time.monotonic())
        call.is_shed = is_lasting and call.may_be_from_quickwit and not call.method.is_streaming
        return not call.is_shed

    def _outgoing_metadata(self, call: ServerCall) -> Metadata:
        """Return the metadata for the next node, or raise `Unavailable` on a forwarding loop."""
        hops: list[str] = []
        for key, value in call.metadata:
            if key == consistency.FORWARDED:
                hops.extend(filter(METADATA_TEXT.fullmatch, str(value).split(",")))
        if self._hop_name in hops or len(hops) >= MAX_HOPS:
            raise errors.Unavailable(
                f"node {self._node_id} detected a forwarding loop: check that "
                "`proxy.primary` and `proxy.replicas` do not lead back to the node itself"
            )
        metadata = [
            *_relayed(call.metadata, omit=(consistency.FORWARDED, REQUEST_ID)),
            (consistency.FORWARDED, ",".join([*hops, self._hop_name])),
            (REQUEST_ID, call.request_id),
        ]
        if self._defaults_to_primary(call):
            metadata.append((consistency.CONSISTENCY, Consistency.PRIMARY.value))
        return metadata

    def _defaults_to_primary(self, call: ServerCall) -> bool:
        """Return whether a call goes to a primary node although it does not ask for one.

        Quickwit's control plane and indexers read their own writes, and they treat a router that
        advertises `metastore` as a primary node.
        """
        if not self._is_advertised_as_primary:
            return False
        if any(key.startswith("x-metastore-") for key, _ in call.metadata):
            return False
        return not self._membership.is_cluster_search_only(self._client.backends())


def _link(call: ServerCall, outgoing: ClientCall) -> None:
    """Keep a list informed of the node that it awaits."""
    if not call.method.is_streaming:
        return

    def on_attempt(channel: BackendChannel) -> None:
        call.is_source_responsive = partial(channel.is_responsive, POLL_TIMEOUT_SECONDS)

    outgoing.on_attempt = on_attempt


def _timeout(call: ServerCall) -> float:
    return max(0.0, min(call.time_remaining, MAX_TIMEOUT_SECONDS))


def _relay_origin(call: ServerCall, info: ResponseInfo) -> None:
    """Pass on the other node's metadata, with the route that the client determined."""
    call.served_by = info.served_by
    call.route = info.route
    origin = [
        (consistency.SERVED_BY, info.served_by),
        (consistency.ROLE, info.role),
        (consistency.ROUTE, info.route),
    ]
    if info.lag is not None:
        origin.append((consistency.LAG, consistency.format_lag(info.lag)))
    call.initial_metadata = _relayed(info.initial_metadata, omit=_ORIGIN_KEYS)
    call.trailing_metadata = (*origin, *_relayed(info.trailing_metadata, omit=_ORIGIN_KEYS))


def _relayed(metadata: Metadata, *, omit: tuple[str, ...]) -> Metadata:
    return tuple((key, value) for key, value in end_to_end_metadata(metadata) if key not in omit)
