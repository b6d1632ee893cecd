"""A metastore without a server, on the run's shared database."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from proxy.config import PoolSettings, parse_postgres_uri
from proxy.postgres import Database
from tests.support.postgres import Scratch


@pytest.fixture(scope="session")
async def shared_database(shared_scratch: Scratch) -> AsyncIterator[Database]:
    """A pool on the shared database; take it through `database`."""
    database = Database(
        parse_postgres_uri(shared_scratch.primary_uri), PoolSettings(), read_only=False
    )
    await database.open()
    yield database
    await database.close()


@pytest.fixture
async def database(clean: Scratch, shared_database: Database) -> Database:
    """A pool on a database whose tables are empty."""
    return shared_database
