"""Node roles.

Roles are selected by Quickwit's service names, in `enabled_services` or `--service`. Only the
router has no equivalent in Quickwit.
"""

from __future__ import annotations

from enum import Enum
from typing import Final


class Role(Enum):
    """A node's role. The value is the canonical service name."""

    METASTORE = "metastore"
    READ_REPLICA = "metastore_read_replica"
    ROUTER = "metastore_router"

    @property
    def is_read_only(self) -> bool:
        """Whether the node opens read-only database sessions and rejects writes."""
        return self is Role.READ_REPLICA

    @property
    def runs_migrations(self) -> bool:
        """Whether the node migrates its database, unless `postgres.skip_migrations` is set."""
        return self is Role.METASTORE

    @property
    def uses_database(self) -> bool:
        """Whether the node connects to a database. Routers only forward requests."""
        return self is not Role.ROUTER

    @property
    def metastore_kind(self) -> str:
        """The value of the `metastore_kind` metric label."""
        return "primary" if self is Role.METASTORE else self.value.removeprefix("metastore_")


_SERVICES: Final = (
    "metastore",
    "metastore_read_replica",
    "metastore_router",
    "compactor",
    "control-plane",
    "indexer",
    "janitor",
    "searcher",
)
# Maps each accepted spelling of a service to its canonical name.
SERVICE_NAMES: Final = {
    spelling: name
    for name in _SERVICES
    for spelling in (name, name.replace("_", "-"), name.replace("-", "_"))
}

# As in Quickwit, `metastore` is on by default. The other roles must be enabled explicitly.
DEFAULT_SERVICES: Final = ("metastore",)
