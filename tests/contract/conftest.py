"""The metastore under test: nodes that are there already, or two that are started here.

    pytest tests/contract
    pytest tests/contract --metastore HOST:PORT --database URI

The suite knows nothing of a node but its gRPC address and its database. With `--metastore` it can
test any other: `--ignore tests/contract/test_unknown_keys.py` where unknown keys are refused, as
Quickwit's own metastore does.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from typing import Any

import asyncpg
import grpc
import pytest

from proxy.roles import Role
from tests.support.metastore import CHANNEL_OPTIONS, Metastore, empty_tables
from tests.support.postgres import Scratch
from tests.support.processes import NodeProcess

# No heartbeat: the tables hold only what a test wrote.
ALONE = {"QW_PROXY_HEARTBEAT_INTERVAL": "0s", "QW_PROXY_GOSSIP": "false"}

pytest.register_assert_rewrite("tests.contract.twin", "tests.support.model")


@pytest.fixture(scope="session")
def database_uri(request: pytest.FixtureRequest) -> str:
    """The database behind the metastore: the run's own unless one is given."""
    given: str | None = request.config.getoption("--database")
    if (given is None) is not (request.config.getoption("--metastore") is None):
        pytest.exit("--metastore and --database need each other", returncode=4)
    if given is not None:
        return given
    scratch: Scratch = request.getfixturevalue("shared_scratch")
    return scratch.primary_uri


@pytest.fixture(scope="package")
async def sql(
    request: pytest.FixtureRequest, database_uri: str
) -> AsyncIterator[asyncpg.Connection[Any]]:
    """A connection to the database, in UTC."""
    connection = await asyncpg.connect(database_uri, server_settings={"timezone": "UTC"})
    has_indexes = await connection.fetchval("SELECT EXISTS (SELECT FROM indexes)")
    if has_indexes and request.config.getoption("--database"):
        pytest.exit("--database holds indexes, which the tests would delete", returncode=4)
    yield connection
    await empty_tables(connection)
    await connection.close()


# For this suite only: other tests count connections to the database.
@pytest.fixture(scope="package")
async def channels(
    request: pytest.FixtureRequest, database_uri: str, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[list[grpc.aio.Channel]]:
    """A channel to each of two nodes on the database; to the same one where only one is given."""
    async with AsyncExitStack() as stack:
        addresses = request.config.getoption("--metastore")
        if addresses is None:
            directory = tmp_path_factory.mktemp("nodes")
            nodes = [
                NodeProcess(
                    name, Role.METASTORE, directory, {"QW_METASTORE_URI": database_uri, **ALONE}
                )
                for name in ("node-1", "node-2")
            ]
            for node in nodes:
                node.start()
                stack.callback(node.kill)
            for node in nodes:
                await node.wait_ready()
            addresses = [node.address for node in nodes]
        yield [
            await stack.enter_async_context(
                grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
            )
            for address in (addresses * 2)[:2]
        ]


@pytest.fixture
async def metastores(
    channels: list[grpc.aio.Channel], sql: asyncpg.Connection[Any]
) -> list[Metastore]:
    """Two nodes on one database, whose tables are empty."""
    await empty_tables(sql)
    return [Metastore(channel, sql) for channel in channels]


@pytest.fixture
def metastore(metastores: list[Metastore]) -> Metastore:
    """One node, its tables empty."""
    return metastores[0]
