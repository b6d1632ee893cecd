"""Fixtures on a real PostgreSQL primary and its streaming standby, started once for a run.

Which database to take, fastest first:

- `clean`: the run's shared database with Quickwit's schema, all tables emptied.
- `migrated_database`: a database with the schema, of the test's own.
- `fresh_database`: an empty database of the test's own, for tests of the schema.
- a `PostgresPair` of the test's own, for tests that stop, kill or promote a server.

Replay on the standby runs on its own: after a write call `await pg.wait_caught_up()` before
looking at the standby, and `wait_copied` before asking a replica's node. Who calls
`pg.pause_replay()` must call `pg.resume_replay()`.
"""

from __future__ import annotations

import gc
import os
from collections.abc import AsyncIterator

import asyncpg
import hypothesis
import pytest

from tests.support.metastore import empty_tables
from tests.support.pairs import ConfiguredPair
from tests.support.postgres import (
    Credentials,
    Scratch,
    create_schema,
    scratch_database,
    select_only_user,
)
from tests.support.processes import PostgresPair

# Fixtures that start nodes or servers for several tests.
SHARED_NODES = {"shared_cluster", "channels", "machine", "module_pair"}

# Hypothesis fails an example that takes 200 ms, which on a busy machine any may.
hypothesis.settings.register_profile(
    "unhurried", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("unhurried")
# No test trusts the system's certificates, and to read them takes a tenth of a node's start.
os.environ["SSL_CERT_FILE"] = os.devnull


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Have one process run all tests that share nodes, so that these start once."""
    for item in items:
        for name in SHARED_NODES.intersection(item.fixturenames):
            item.add_marker(pytest.mark.xdist_group(name))


def pytest_collection_finish() -> None:
    """Keep the garbage collector from pausing a test to look at all modules and tests."""
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options of `tests/contract`, which tests any metastore there is."""
    group = parser.getgroup("metastore", "the metastore that tests/contract calls")
    group.addoption(
        "--metastore",
        metavar="HOST:PORT",
        action="append",
        help="gRPC address of a running metastore; give it twice for two nodes on one database",
    )
    group.addoption(
        "--database",
        metavar="URI",
        help="the PostgreSQL database behind --metastore; ALL ITS TABLES ARE EMPTIED",
    )


@pytest.fixture(scope="session")
async def pg() -> AsyncIterator[ConfiguredPair]:
    """The run's pair, set up by `config/postgres`. Do not stop, kill or promote its servers."""
    async with ConfiguredPair() as pair:
        yield pair


@pytest.fixture(scope="session")
async def migrated_template(pg: PostgresPair) -> AsyncIterator[str]:
    """The name of a database with the schema, to be copied; nobody connects to it."""
    async with scratch_database(pg) as scratch:
        await create_schema(scratch.primary_uri)
        yield scratch.name


@pytest.fixture
async def fresh_database(pg: PostgresPair) -> AsyncIterator[Scratch]:
    """An empty database."""
    async with scratch_database(pg) as scratch:
        yield scratch


@pytest.fixture
async def migrated_database(pg: PostgresPair, migrated_template: str) -> AsyncIterator[Scratch]:
    """A database with the schema and no data."""
    async with scratch_database(pg, template=migrated_template) as scratch:
        yield scratch


@pytest.fixture
async def readonly_user(migrated_database: Scratch) -> AsyncIterator[Credentials]:
    """A user with nothing but SELECT on `migrated_database`: see `Scratch.uris_as`."""
    async with select_only_user(migrated_database) as who:
        yield who


@pytest.fixture(scope="session")
async def shared_scratch(pg: PostgresPair, migrated_template: str) -> AsyncIterator[Scratch]:
    """The run's shared database with the schema; take it through `clean`."""
    async with scratch_database(pg, template=migrated_template) as scratch:
        yield scratch


@pytest.fixture(scope="session")
async def shared_connection(
    shared_scratch: Scratch,
) -> AsyncIterator[asyncpg.Connection[asyncpg.Record]]:
    """A connection to the shared database, in UTC: connecting takes longer than cleaning."""
    connection = await asyncpg.connect(
        shared_scratch.primary_uri, server_settings={"timezone": "UTC"}
    )
    yield connection
    await connection.close()


@pytest.fixture
async def clean(
    shared_scratch: Scratch, shared_connection: asyncpg.Connection[asyncpg.Record]
) -> Scratch:
    """The shared database, every table of it empty at the start of the test."""
    await empty_tables(shared_connection)
    return shared_scratch
