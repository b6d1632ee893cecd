"""PostgreSQL access: server selection, connection pooling, health checks and migrations."""

from proxy.postgres.connection import Connection
from proxy.postgres.database import Database
from proxy.postgres.queries import read_query
from proxy.postgres.query_runner import QueryRunner

__all__ = ["Connection", "Database", "QueryRunner", "read_query"]
