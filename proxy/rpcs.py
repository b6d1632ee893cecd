"""The 43 RPCs of `quickwit.metastore.MetastoreService` and their routing properties.

The server, client, metrics and documentation all use this table. A test verifies the read/write
classification by running every RPC in a read-only transaction.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from functools import cached_property
from typing import Final, TypeAlias

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from proxy.errors import InvalidArgument, MetastoreError, NotFound
from proxy.proto.quickwit import metastore_pb2

SERVICE: Final = "quickwit.metastore.MetastoreService"
PROXY_SERVICE: Final = "metastore.proxy.v1.ProxyService"

# grpcio's channel and server options are signed 32-bit integers.
MAX_GRPC_OPTION: Final = 2**31 - 1

# gRPC metadata as (key, value) pairs. Keys that end in `-bin` have binary values.
Metadata: TypeAlias = Sequence[tuple[str, str | bytes]]
# From the definition of custom metadata in gRPC's PROTOCOL-HTTP2.md.
METADATA_KEY: Final = re.compile(r"[0-9A-Za-z_.-]+")
METADATA_TEXT: Final = re.compile(r"[ -~]*")


# Quickwit's clients time out each attempt after 10 s, but a split stream may run longer.
UNARY_TIMEOUT_SECONDS: Final = 10.0
STREAM_TIMEOUT_SECONDS: Final = 60.0


class WriteQueue(StrEnum):
    """Which of an index's queues a write waits in, if its request names exactly one index.

    Writes that lock only splits or shards have queues of their own, so that they neither wait for
    the index's row nor delay its publishes.
    """

    INDEX = auto()
    SPLITS = auto()
    SHARDS = auto()


@dataclass(frozen=True)
class Rpc:
    """Describes one RPC.

    Attributes:
        name: The method name, such as `ListSplits`.
        is_read: Whether the RPC leaves the database unchanged.
        is_stale_tolerant: Whether a lagging replica may serve the RPC.
        is_cacheable: Whether a replica node's cache can serve at least some requests.
        is_streaming: Whether the response is a stream of messages.
        write_queue: Where a write waits for its turn.
        errors_after_partial_commit: For a write that commits in parts, the errors that otherwise
            imply a rollback, but can come from a later part. By default, no error rules out a
            commit.
    """

    name: str
    is_read: bool = False
    is_stale_tolerant: bool = False
    is_cacheable: bool = False
    is_streaming: bool = False
    write_queue: WriteQueue = WriteQueue.INDEX
    errors_after_partial_commit: tuple[type[MetastoreError], ...] = (MetastoreError,)

    @cached_property
    def default_timeout(self) -> float:
        """The client's default timeout in seconds, including retries."""
        return STREAM_TIMEOUT_SECONDS if self.is_streaming else UNARY_TIMEOUT_SECONDS

    @cached_property
    def path(self) -> str:
        """The full gRPC method path."""
        return f"/{SERVICE}/{self.name}"

    @cached_property
    def metric_name(self) -> str:
        """The name in snake case, as used in the `rpc` metric label."""
        return re.sub(r"(?<!^)(?=[A-Z])", "_", self.name).lower()

    @cached_property
    def request_type(self) -> type[Message]:
        """The protobuf class of the request."""
        return GetMessageClass(_METHODS[self.name].input_type)

    @cached_property
    def response_type(self) -> type[Message]:
        """The protobuf class of the response."""
        return GetMessageClass(_METHODS[self.name].output_type)


def _write(
    name: str, queue: WriteQueue, errors_after_partial_commit: tuple[type[MetastoreError], ...]
) -> Rpc:
    """Describe a write. The arguments have no defaults, so that none can be forgotten."""
    return Rpc(name, write_queue=queue, errors_after_partial_commit=errors_after_partial_commit)


# For a write that never commits in parts.
_ATOMIC: Final = ()

_METHODS: Final = metastore_pb2.DESCRIPTOR.services_by_name["MetastoreService"].methods_by_name

_ALL_RPCS: Final = (
    # Reads that replicas can serve.
    Rpc("IndexMetadata", is_read=True, is_stale_tolerant=True, is_cacheable=True),
    Rpc("IndexesMetadata", is_read=True, is_stale_tolerant=True, is_cacheable=True),
    Rpc("ListIndexesMetadata", is_read=True, is_stale_tolerant=True, is_cacheable=True),
    Rpc("ListSplits", is_read=True, is_stale_tolerant=True, is_cacheable=True, is_streaming=True),
    Rpc("ListMetricsSplits", is_read=True, is_stale_tolerant=True),
    Rpc("ListSketchSplits", is_read=True, is_stale_tolerant=True),
    # Reads that need current data.
    Rpc("ListIndexStats", is_read=True),
    Rpc("ListStaleSplits", is_read=True),
    Rpc("LastDeleteOpstamp", is_read=True),
    Rpc("ListDeleteTasks", is_read=True),
    Rpc("ListShards", is_read=True),
    Rpc("GetIndexTemplate", is_read=True),
    Rpc("FindIndexTemplateMatches", is_read=True),
    Rpc("ListIndexTemplates", is_read=True),
    # Writes. GetClusterIdentity is one because it inserts the identity if it is missing.
    _write("CreateIndex", WriteQueue.INDEX, _ATOMIC),
    _write("UpdateIndex", WriteQueue.INDEX, _ATOMIC),
    _write("DeleteIndex", WriteQueue.INDEX, _ATOMIC),
    _write("StageSplits", WriteQueue.INDEX, _ATOMIC),
    _write("PublishSplits", WriteQueue.INDEX, _ATOMIC),
    _write("MarkSplitsForDeletion", WriteQueue.SPLITS, (InvalidArgument,)),
    _write("DeleteSplits", WriteQueue.SPLITS, _ATOMIC),
    _write("UpdateSplitsDeleteOpstamp", WriteQueue.SPLITS, (InvalidArgument,)),
    _write("AddSource", WriteQueue.INDEX, _ATOMIC),
    _write("UpdateSource", WriteQueue.INDEX, _ATOMIC),
    _write("ToggleSource", WriteQueue.INDEX, _ATOMIC),
    _write("DeleteSource", WriteQueue.INDEX, _ATOMIC),
    _write("ResetSourceCheckpoint", WriteQueue.INDEX, _ATOMIC),
    _write("CreateDeleteTask", WriteQueue.INDEX, _ATOMIC),
    _write("OpenShards", WriteQueue.INDEX, (InvalidArgument, NotFound)),
    _write("AcquireShards", WriteQueue.SHARDS, _ATOMIC),
    _write("DeleteShards", WriteQueue.SHARDS, _ATOMIC),
    _write("PruneShards", WriteQueue.SHARDS, _ATOMIC),
    _write("CreateIndexTemplate", WriteQueue.INDEX, _ATOMIC),
    _write("DeleteIndexTemplates", WriteQueue.INDEX, _ATOMIC),
    _write("GetClusterIdentity", WriteQueue.INDEX, _ATOMIC),
    _write("StageMetricsSplits", WriteQueue.INDEX, _ATOMIC),
    _write("PublishMetricsSplits", WriteQueue.INDEX, _ATOMIC),
    _write("MarkMetricsSplitsForDeletion", WriteQueue.SPLITS, (InvalidArgument,)),
    _write("DeleteMetricsSplits", WriteQueue.SPLITS, _ATOMIC),
    _write("StageSketchSplits", WriteQueue.INDEX, _ATOMIC),
    _write("PublishSketchSplits", WriteQueue.INDEX, _ATOMIC),
    _write("MarkSketchSplitsForDeletion", WriteQueue.SPLITS, (InvalidArgument,)),
    _write("DeleteSketchSplits", WriteQueue.SPLITS, _ATOMIC),
)

RPCS: Final[Mapping[str, Rpc]] = {rpc.name: rpc for rpc in _ALL_RPCS}
