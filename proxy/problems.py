"""Problems that a node's components report.

Decisions and gossip use only the code. The wording that operators read is defined in
`proxy.status.causes`.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Final


class ProblemCode(StrEnum):
    """The cause of a problem. The values appear in gossip and in `status.json`."""

    # Node
    STARTING = auto()
    WARMING_UP = auto()
    DRAINING = auto()
    CERTIFICATE_EXPIRED = auto()
    CERTIFICATE_EXPIRING = auto()
    CONFIG_WARNING = auto()
    FALLBACK_LIMIT_REACHED = auto()
    NO_BACKEND = auto()
    REQUESTS_FAILING = auto()

    # Cluster membership
    CLUSTER_ID_MISMATCH = auto()
    DUPLICATE_NODE_ID = auto()
    LOOPBACK_ADDRESS = auto()
    NO_PEERS = auto()
    NO_QUICKWIT = auto()
    PEER_NOT_DISCOVERED = auto()
    SEARCHER_FALLBACK = auto()

    # Observed on other nodes, and shown only on the status page
    DATABASES_DIFFER = auto()
    FOREIGN_DATABASE = auto()
    NO_PRIMARY = auto()
    NO_REPLICA = auto()
    NODE_EJECTED = auto()
    NODE_NOT_READY = auto()
    NODE_UNREACHABLE = auto()
    PRIMARY_IN_RECOVERY = auto()

    # Database
    DATABASE_UNREACHABLE = auto()
    LOGIN_REJECTED = auto()
    PRIVILEGES_MISSING = auto()
    SCHEMA_INCOMPLETE = auto()
    SCHEMA_TOO_OLD = auto()
    TIMELINE_SUPERSEDED = auto()
    WRONG_DATABASE = auto()

    # Database, while it still serves requests
    DATABASE_CERTIFICATE_UNVERIFIED = auto()
    DATABASE_READ_ONLY = auto()
    DATABASE_SLOW = auto()
    LOCK_WAIT = auto()
    NEW_CONNECTIONS_REJECTED = auto()
    PRIVILEGES_INCOMPLETE = auto()
    SCHEMA_CHANGED = auto()
    SCHEMA_NEWER = auto()
    SYNC_INDEX_MISSING = auto()

    # Several databases
    DUPLICATE_INDEX_UID = auto()
    NO_MATCHING_INDEX = auto()

    # Replication
    CLOCK_SKEW = auto()
    DATA_STALE = auto()
    DATABASE_DIVERGED = auto()
    DATABASE_IDENTITY_UNAVAILABLE = auto()
    HEARTBEAT_FAILED = auto()
    HEARTBEAT_STOPPED = auto()
    LAG_UNKNOWN = auto()
    STANDBY_PROMOTED = auto()
    SYNCHRONOUS_STANDBY_MISSING = auto()

    # Cache
    CACHE_SAVED = auto()
    CACHE_WAITING = auto()
    PEER_CACHE_WAITING = auto()
    CACHE_AHEAD_OF_STANDBY = auto()
    CACHE_FILE_UNUSED = auto()
    CACHE_LOADING = auto()
    CACHE_SYNC_FAILED = auto()
    CACHE_NEARLY_FULL = auto()
    CACHE_TOO_LARGE = auto()
    CACHE_DIRECTORY_UNUSABLE = auto()
    CACHE_FILE_SYSTEM_UNSUPPORTED = auto()
    CACHE_FILE_LOCKED = auto()
    CACHE_STORAGE_FAILED = auto()
    CACHE_REBUILD_PENDING = auto()
    CACHE_RECONCILIATION_OVERDUE = auto()
    CACHE_BACKUP_INCOMPLETE = auto()

    @classmethod
    def _missing_(cls, value: object) -> ProblemCode:
        """Accept a code that only another release has, so that its status can be displayed."""
        code = str.__new__(cls, value)
        code._value_ = str(value)
        code._name_ = code._value_.upper()
        return code


# A primary node with one of these problems can read its database, but some or all writes fail.
WRITE_ACCESS_PROBLEMS: Final = frozenset(
    {ProblemCode.DATABASE_READ_ONLY, ProblemCode.PRIVILEGES_INCOMPLETE}
)


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem observed on this node.

    Attributes:
        detail: Supporting text, such as the server's error message. Never parsed or gossiped.
        database: The name in `proxy.databases` that it concerns, if any.
    """

    code: ProblemCode
    detail: str = ""
    database: str = ""

    def of_database(self, name: str) -> Problem:
        """Attribute the problem to one of several databases. An empty name changes nothing."""
        return Problem(self.code, f"database `{name}`: {self.detail}", name) if name else self
