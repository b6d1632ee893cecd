"""The identity of the cluster that owns the database."""

from __future__ import annotations

import uuid

from proxy.metastore.requests import statement
from proxy.postgres.pool import Database
from proxy.proto.quickwit import metastore_pb2 as pb


async def get_cluster_identity(
    db: Database, request: pb.GetClusterIdentityRequest
) -> pb.GetClusterIdentityResponse:
    """Return the cluster's UUID, the same for ever. The first call of all stores it.

    A write even when the value exists, because one statement both stores and reads.
    """
    value = await db.fetchval(statement("identity/get"), str(uuid.uuid4()))
    return pb.GetClusterIdentityResponse(uuid=value)
