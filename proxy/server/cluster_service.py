"""Quickwit's `ClusterService`: gives a starting node the state of the whole cluster at once.

Quickwit's nodes ask any member that is ready. A wrong cluster ID is answered with INTERNAL and the
JSON of Quickwit's `ClusterError` in `qw-error-bin`.
"""

from __future__ import annotations

from typing import Any, Final, cast

import grpc

from proxy import errors
from proxy.config import NodeConfig
from proxy.gossip import Membership
from proxy.gossip.members import MemberSnapshot
from proxy.proto.quickwit import cluster_pb2 as pb

CLUSTER_SERVICE: Final = "quickwit.cluster.ClusterService"
# What a repeated message costs beyond its own bytes, at most.
_FRAMING: Final = 16

Context = grpc.aio.ServicerContext[Any, Any]


class ClusterService:
    """Answers `FetchClusterState` from the node's membership."""

    def __init__(self, config: NodeConfig, membership: Membership) -> None:
        self._cluster_id = config.cluster_id
        self._limit = config.grpc.max_message_size
        self._membership = membership

    def generic_handler(self) -> grpc.GenericRpcHandler:
        """Return the service's handlers for a gRPC server."""
        handler = grpc.unary_unary_rpc_method_handler(
            cast("Any", self.fetch_cluster_state),
            request_deserializer=pb.FetchClusterStateRequest.FromString,
            response_serializer=pb.FetchClusterStateResponse.SerializeToString,
        )
        return grpc.method_handlers_generic_handler(CLUSTER_SERVICE, {"FetchClusterState": handler})

    async def fetch_cluster_state(
        self, request: pb.FetchClusterStateRequest, context: Context
    ) -> pb.FetchClusterStateResponse:
        """Return the state of all members that fit into a message.

        Small ones first: metastores are small, and without them a node cannot start. Gossip brings
        the others.
        """
        if request.cluster_id != self._cluster_id:
            metadata = ((errors.ERROR_METADATA_KEY, b'{"internal":"wrong cluster"}'),)
            await context.abort(grpc.StatusCode.INTERNAL, "internal error: wrong cluster", metadata)
        states = [_node_state(member) for member in await self._membership.snapshot()]
        response = pb.FetchClusterStateResponse(cluster_id=self._cluster_id)
        size = response.ByteSize()
        for state in sorted(states, key=pb.NodeState.ByteSize):
            size += state.ByteSize() + _FRAMING
            if size > self._limit:
                break
            response.node_states.append(state)
        return response


def _node_state(member: MemberSnapshot) -> pb.NodeState:
    who = member.member_id
    return pb.NodeState(
        chitchat_id=pb.ChitchatId(
            node_id=who.node_id, generation_id=who.generation, gossip_advertise_addr=who.address
        ),
        key_values=[pb.VersionedKeyValue(**record._asdict()) for record in member.records],
        max_version=member.max_version,
        last_gc_version=member.last_gc_version,
    )
