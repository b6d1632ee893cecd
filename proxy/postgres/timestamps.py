"""The origin of PostgreSQL's binary timestamps, which count microseconds since 2000-01-01."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

POSTGRES_EPOCH: Final = datetime(2000, 1, 1, tzinfo=UTC)
# The same moment as a Unix time.
POSTGRES_EPOCH_SECONDS: Final = int(POSTGRES_EPOCH.timestamp())
POSTGRES_EPOCH_MICROSECONDS: Final = POSTGRES_EPOCH_SECONDS * 1_000_000
