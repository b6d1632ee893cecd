"""An asyncio client for Quickwit's metastore. It imports no server code or database driver.

Example:
    async with MetastoreClient("metastore:7281") as metastore:
        for index in await metastore.list_indexes("logs-*"):
            async for split in metastore.list_splits(index, states="Published"):
                print(index.id, split.split_id, split.num_docs)

Internally, the `monitor` runs `discovery` and one `watcher` per backend, and publishes an immutable
`topology`. The `executor` reads that topology to run each `call` as one or more `attempt`s.
"""

from proxy.client.client import MetastoreClient
from proxy.client.models import (
    DeleteTask,
    Document,
    Index,
    IndexSource,
    IndexTemplate,
    Listing,
    Split,
)
from proxy.client.options import CallOptions, ClientOptions
from proxy.client.responses import Response, ResponseInfo, ResponseStream
from proxy.client.rpc import RpcClient
from proxy.errors import (
    AlreadyExists,
    FailedPrecondition,
    Forbidden,
    InvalidArgument,
    Io,
    MetastoreError,
    NotFound,
    Timeout,
    TooManyRequests,
    Unavailable,
)
from proxy.routing.backends import BackendSource, BackendStatus
from proxy.routing.consistency import Consistency
from proxy.telemetry.calls import ClientObserver
from proxy.tls import TlsError, TlsFiles, TlsSettings

__all__ = [
    "AlreadyExists",
    "BackendSource",
    "BackendStatus",
    "CallOptions",
    "ClientObserver",
    "ClientOptions",
    "Consistency",
    "DeleteTask",
    "Document",
    "FailedPrecondition",
    "Forbidden",
    "Index",
    "IndexSource",
    "IndexTemplate",
    "InvalidArgument",
    "Io",
    "Listing",
    "MetastoreClient",
    "MetastoreError",
    "NotFound",
    "Response",
    "ResponseInfo",
    "ResponseStream",
    "RpcClient",
    "Split",
    "Timeout",
    "TlsError",
    "TlsFiles",
    "TlsSettings",
    "TooManyRequests",
    "Unavailable",
]
