"""Forwards calls to other nodes as bytes: neither request nor answer is decoded.

A call keeps its deadline and its metadata. The end of the caller's call ends the forwarded one.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from secrets import token_hex
from typing import Final

from proxy import errors
from proxy.client import MetastoreClient, ResponseInfo
from proxy.config import NodeConfig
from proxy.roles import Role
from proxy.routing import consistency
from proxy.routing.backends import BackendRole
from proxy.rpcs import Rpc
from proxy.server.call import ServerCall
from proxy.server.metastore_service import relayed_metadata
from proxy.telemetry.calls import REQUEST_ID, Metadata

# More nodes than any sensible set-up puts in a row.
MAX_HOPS: Final = 4
# A caller without a deadline waits as long as its call takes; seconds.
NO_DEADLINE: Final = 86_400.0

_FACTS: Final = frozenset(
    {consistency.SERVED_BY, consistency.ROLE, consistency.ROUTE, consistency.LAG}
)


class ForwardingHandler:
    """A `Handler` that sends every call to another node.

    Each node adds a name of its own to `x-metastore-forwarded` and refuses a call that has it
    already, so that no call ever goes in circles.

    Quickwit's control plane and indexers read right after they write. They take a router that
    offers `metastore` for a primary, so it answers from one unless a call's metadata says more.
    """

    def __init__(self, config: NodeConfig, client: MetastoreClient) -> None:
        self._client = client
        # Unique to the process, also where two nodes have one ID by mistake.
        self._name = f"{config.node_id}/{token_hex(4)}"
        is_router, services = config.role is Role.ROUTER, config.proxy.router.advertise_as
        self._stands_for_primary = is_router and Role.METASTORE.value in services

    async def answer(
        self, rpc: Rpc, request: bytes, call: ServerCall
    ) -> AsyncGenerator[bytes, None]:
        """Yield the messages of another node's answer."""
        client, metadata = self._client, self._metadata(call)
        timeout = min(call.time_left, NO_DEADLINE)
        if not rpc.is_streaming:
            answer = await client.rpc.call_raw(rpc, request, timeout=timeout, metadata=metadata)
            _describe(call, answer)
            yield answer.message
            return
        async with client.rpc.stream_raw(
            rpc, request, timeout=timeout, metadata=metadata
        ) as messages:
            async for message in messages:
                if call.messages == 0:
                    _describe(call, messages.info)
                yield message
            _describe(call, messages.info)

    def _metadata(self, call: ServerCall) -> Metadata:
        """Return the metadata to send on. `Unavailable` for a call that came back."""
        hops = [
            hop
            for key, value in call.metadata
            if key == consistency.FORWARDED
            for hop in str(value).split(",")
        ]
        if self._name in hops or len(hops) >= MAX_HOPS:
            raise errors.Unavailable(
                f"node {self._name.partition('/')[0]} has forwarded this call already: check that "
                "`proxy.primary` and `proxy.replicas` do not lead back to the node itself"
            )
        ours = (consistency.FORWARDED, REQUEST_ID)
        wishes = [key for key, _ in call.metadata if key.startswith("x-metastore-")]
        needs_primary = self._stands_for_primary and not wishes and self._knows_primary()
        return (
            *(((consistency.CONSISTENCY, "primary"),) if needs_primary else ()),
            *(item for item in relayed_metadata(call.metadata) if item[0] not in ours),
            (consistency.FORWARDED, ",".join((*hops, self._name))),
            (REQUEST_ID, call.request_id),
        )

    def _knows_primary(self) -> bool:
        return any(one.role is BackendRole.PRIMARY for one in self._client.backends())


def _describe(call: ServerCall, served: ResponseInfo | None) -> None:
    """Pass on what the other node says, with what only the routing client knows."""
    if served is None:
        return
    call.served_by, call.route = served.served_by, served.route
    facts = [
        (consistency.SERVED_BY, served.served_by),
        (consistency.ROLE, served.role),
        (consistency.ROUTE, served.route),
    ]
    if served.lag is not None:
        facts.append((consistency.LAG, consistency.format_lag(served.lag)))
    call.initial_metadata = _without_facts(served.initial_metadata)
    call.trailing_metadata = (*facts, *_without_facts(served.trailing_metadata))


def _without_facts(metadata: Metadata) -> Metadata:
    return tuple(item for item in relayed_metadata(metadata) if item[0] not in _FACTS)
