"""A local copy that follows a database on the standby, and the metastore on both servers."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.cache.support import Copied
from tests.support.postgres import Scratch
from tests.support.processes import PostgresPair


@pytest.fixture
async def copied(pg: PostgresPair, migrated_database: Scratch) -> AsyncIterator[Copied]:
    """A copy of a database whose tables are empty at first."""
    async with Copied(pg, migrated_database.name) as copied:
        yield copied
