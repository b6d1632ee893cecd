"""The GetClusterIdentity RPC."""

from __future__ import annotations

import uuid
from typing import cast

from proxy.metastore.statements import statement
from proxy.postgres import QueryRunner
from proxy.proto.quickwit import metastore_pb2 as pb


async def get_cluster_identity(
    database: QueryRunner, request: pb.GetClusterIdentityRequest
) -> pb.GetClusterIdentityResponse:
    """Return the cluster's permanent UUID, generating it on the first call.

    This is always a write, because a single upsert both stores and reads the value.
    """
    value = await database.fetchval(statement("identity/get"), str(uuid.uuid4()))
    return pb.GetClusterIdentityResponse(uuid=cast("str", value))
