"""A node's access to its metastore databases: each one's pool, monitor, cache and handlers."""

from proxy.upstream.replica_handler import ReplicaHandler
from proxy.upstream.upstream import Upstream

__all__ = ["ReplicaHandler", "Upstream"]
