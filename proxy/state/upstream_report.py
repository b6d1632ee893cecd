"""The state of one of a node's databases together with its cache."""

from __future__ import annotations

from dataclasses import dataclass

from proxy.state.cache_status import CacheStatus
from proxy.state.database_report import DatabaseReport


@dataclass(frozen=True, slots=True)
class UpstreamReport:
    """The reports of one database and of its cache.

    Attributes:
        database: The monitor's latest report.
        cache: The state of the cache, or None if it is disabled.
        name: The key in `proxy.databases`, or empty on a node without that setting.
        is_ejected: Whether the database's circuit breaker is open, because a read was too slow.
    """

    database: DatabaseReport
    cache: CacheStatus | None = None
    name: str = ""
    is_ejected: bool = False

    @property
    def has_cache(self) -> bool:
        """Whether the cache can serve searches, however stale."""
        return self.cache is not None and self.cache.is_available
