"""Cache location, size limit and sync intervals."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from proxy.cache.size_limit import SizeLimit
from proxy.config import NodeConfig

POLL_INTERVAL_SECONDS: Final = 0.33
# Even a poll that finds nothing costs the node CPU time, so many caches each poll less often.
POLL_SECONDS_PER_CACHE: Final = 0.1
MAX_POLL_INTERVAL_SECONDS: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheOptions:
    """Where a cache is stored and how often it syncs. Durations are in seconds.

    Attributes:
        data_dir: The node's data directory, which is created if missing.
        size_limit: Limits the total size of the files of all caches that share it.
        redact_secrets: Whether to remove source credentials before storing index metadata.
        poll_interval: Time between the starts of consecutive polls.
        overlap: The longest transaction that polling is sure to find if it publishes no split.
        reconcile_interval: Time between the checks for cleared indexes, and the minimum between the
            starts of routine reconciliations. Their cost determines the actual interval.
        retry_interval: Time between connection attempts, and the initial backoff after a failure.
        range_size: Number of splits that the reconciler compares in one step.
    """

    data_dir: Path
    size_limit: SizeLimit
    redact_secrets: bool = False
    poll_interval: float = POLL_INTERVAL_SECONDS
    overlap: float = 4.0
    reconcile_interval: float = 5.0
    retry_interval: float = 0.5
    range_size: int = 5000

    @classmethod
    def from_config(cls, config: NodeConfig, cache_count: int = 1) -> CacheOptions:
        """Return the options that the `cache_count` caches of a replica node share."""
        shared_interval = min(cache_count * POLL_SECONDS_PER_CACHE, MAX_POLL_INTERVAL_SECONDS)
        return cls(
            # Messages name files to delete, and their reader is in another directory.
            data_dir=Path(config.data_dir).absolute(),
            size_limit=SizeLimit(config.proxy.cache.max_size, cache_count),
            redact_secrets=config.proxy.search_only,
            poll_interval=max(POLL_INTERVAL_SECONDS, shared_interval),
        )
