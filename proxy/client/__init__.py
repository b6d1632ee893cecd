"""The client of a metastore, a library that needs neither a server nor a database driver.

::

    from proxy.client import MetastoreClient, NotFound

    async with MetastoreClient("metastore:7281") as metastore:
        for index in await metastore.list_indexes("logs-*"):
            async for split in metastore.list_splits(index.uid, states=["Published"]):
                print(index.id, split.split_id, split.num_docs)

`MetastoreClient` reads documents. `RoutingClient` below it has all 43 RPCs, with their protobuf
messages. All errors of both are a `MetastoreError`.
"""

from proxy.client.metastore import MetastoreClient
from proxy.client.models import (
    DeleteTask,
    Document,
    Index,
    IndexTemplate,
    Listing,
    Source,
    Split,
)
from proxy.client.options import ClientOptions
from proxy.client.responses import Response, ResponseInfo, ResponseStream
from proxy.errors import (
    AlreadyExists,
    Forbidden,
    InvalidArgument,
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
    "ClientObserver",
    "ClientOptions",
    "Consistency",
    "DeleteTask",
    "Document",
    "Forbidden",
    "Index",
    "IndexTemplate",
    "InvalidArgument",
    "Listing",
    "MetastoreClient",
    "MetastoreError",
    "NotFound",
    "Response",
    "ResponseInfo",
    "ResponseStream",
    "Source",
    "Split",
    "Timeout",
    "TlsError",
    "TlsFiles",
    "TlsSettings",
    "TooManyRequests",
    "Unavailable",
]
