"""PostgreSQL agrees with the table of RPCs about which of them write.

Each RPC is called with a request that changes something, on a session that is read-only, past the
metastore's own refusal: a read succeeds, a write is refused by the database.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import asyncpg
import pytest

from proxy.config import PoolSettings, parse_postgres_uri
from proxy.errors import Unavailable
from proxy.metastore import Metastore
from proxy.postgres import Database
from proxy.rpcs import RPCS
from tests.support.postgres import Scratch
from tests.support.requests import fill


async def call(database: Database, name: str, **fields: Any) -> Any:
    """Call an RPC; return its answer, or the messages of a stream."""
    rpc, metastore = RPCS[name], Metastore(database)
    request = rpc.request_type(**fields)
    if rpc.is_streaming:
        return [message async for message in metastore.stream(rpc, request)]
    return await metastore.unary(rpc, request)


@pytest.fixture(scope="module")
async def read_only_session(shared_scratch: Scratch) -> AsyncIterator[Database]:
    """A pool whose sessions are read-only by the URI, so that the metastore does not know."""
    option = "options=-c%20default_transaction_read_only%3Don"
    uri = parse_postgres_uri(f"{shared_scratch.primary_uri}?{option}")
    database = Database(uri, PoolSettings(), read_only=False)
    await database.open()
    yield database
    await database.close()


@pytest.mark.parametrize("name", RPCS)
async def test_the_database_refuses_each_write_and_no_read(
    database: Database, read_only_session: Database, name: str
) -> None:
    request = (await fill(partial(call, database)))[name]
    if RPCS[name].is_read:
        assert await call(read_only_session, name, **request) is not None
        return
    with pytest.raises(Unavailable, match="the primary's database is read-only now") as seen:
        await call(read_only_session, name, **request)
    assert isinstance(seen.value.__cause__, asyncpg.ReadOnlySQLTransactionError)
