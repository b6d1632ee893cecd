"""Retries and error translation for database failures."""

from __future__ import annotations

import secrets
from typing import Any

import pytest

from proxy import errors
from proxy.config import PoolSettings, parse_postgres_uri
from proxy.metastore import Metastore
from proxy.postgres import Database
from proxy.rpcs import RPCS
from tests.support.documents import VOID, compact, index_config, parquet_split, uid_text
from tests.support.postgres import ScratchDatabase

TERMINATE_CONNECTION = "SELECT pg_terminate_backend(pg_backend_pid())"


class FailingDatabase(Database):
    """A pool that replaces its next `failures` statements with one that fails."""

    failures = 0
    failure = TERMINATE_CONNECTION

    def with_options(self, **_options: bool) -> Database:
        # A copy would count its failures separately.
        return self

    async def fetchval(self, sql: str, *args: object) -> Any:
        if self.failures:
            self.failures -= 1
            return await super().fetchval(self.failure)
        return await super().fetchval(sql, *args)


@pytest.fixture
async def failing(clean_database: ScratchDatabase) -> Any:
    database = FailingDatabase(
        parse_postgres_uri(clean_database.primary_uri), PoolSettings(), read_only=False
    )
    await database.open()
    yield database
    await database.close()


async def call(database: Database, name: str, **fields: Any) -> Any:
    rpc = RPCS[name]
    return await Metastore(database).unary(rpc, rpc.request_type(**fields))


async def test_read_is_retried_once_after_connection_loss(
    failing: FailingDatabase,
) -> None:
    failing.failures = 1
    with pytest.raises(errors.NotFound):
        await call(failing, "GetIndexTemplate", template_id="logs")

    failing.failures = 2
    with pytest.raises(errors.Db):
        await call(failing, "GetIndexTemplate", template_id="logs")
    assert failing.failures == 0


async def test_write_is_not_retried_after_connection_loss(failing: FailingDatabase) -> None:
    failing.failures = 1
    with pytest.raises(errors.Db):
        await call(failing, "CreateIndex", index_config_json=compact(index_config()))
    assert await failing.fetchval("SELECT count(*) FROM indexes") == 0


@pytest.mark.parametrize("condition", ["deadlock_detected", "serialization_failure"])
async def test_write_is_retried_once_after_rollback(
    failing: FailingDatabase, condition: str
) -> None:
    failing.failure = f"DO $$ BEGIN RAISE {condition}; END $$"
    failing.failures = 1
    await call(failing, "CreateIndex", index_config_json=compact(index_config()))

    failing.failures = 2
    with pytest.raises(errors.Db):
        await call(failing, "CreateIndex", index_config_json=compact(index_config("others")))
    assert failing.failures == 0


async def test_write_is_retried_after_schema_change(
    migrated_database: ScratchDatabase,
) -> None:
    uri = parse_postgres_uri(migrated_database.primary_uri)
    database = Database(uri, PoolSettings(max_connections=1), read_only=False)
    await database.open()
    created = await call(database, "CreateIndex", index_config_json=compact(index_config()))
    for source_id in ("before", "after"):
        config = compact(VOID | {"source_id": source_id})
        await call(database, "AddSource", index_uid=created.index_uid, source_config_json=config)
        await migrated_database.execute(
            "ALTER TABLE indexes ALTER COLUMN index_metadata_json TYPE varchar"
        )
    await database.close()


async def test_read_only_node_rejects_writes_without_connecting() -> None:
    replica = Database(parse_postgres_uri("postgresql://nowhere/x"), PoolSettings(), read_only=True)
    with pytest.raises(errors.Forbidden, match="send writes to a `metastore` node"):
        await call(replica, "GetClusterIdentity")


async def test_nul_character_is_an_invalid_argument(
    database: Database,
) -> None:
    with pytest.raises(errors.InvalidArgument, match="cannot store a value"):
        await call(database, "GetIndexTemplate", template_id="lo\0gs")


async def test_value_too_large_to_index_is_an_invalid_argument(database: Database) -> None:
    uid = (await call(database, "CreateIndex", index_config_json=compact(index_config()))).index_uid
    split = compact(parquet_split("a", uid_text(uid), metric_names=[secrets.token_hex(6000)]))
    with pytest.raises(errors.InvalidArgument, match="cannot store a value"):
        await call(database, "StageMetricsSplits", index_uid=uid, splits_metadata_json=[split])
