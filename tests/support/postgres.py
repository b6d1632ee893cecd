"""Databases on the run's PostgreSQL pair."""

from __future__ import annotations

import itertools
import json
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import asyncpg

from proxy.postgres.schema import SYNC_INDEXES
from tests.support.processes import PostgresPair, quoted

# The files by which operators set up a primary and its replicas.
SETUP = Path(__file__).resolve().parents[2] / "config" / "postgres"
MIGRATIONS = Path(__file__).resolve().parents[2] / "proxy" / "postgres" / "sql" / "migrations"
_numbers = itertools.count(1)


@dataclass(frozen=True)
class Credentials:
    """A database user that a test made."""

    user: str
    password: str


@dataclass(frozen=True)
class Scratch:
    """A database on the primary and, once replayed, on the standby."""

    pair: PostgresPair
    name: str

    @property
    def primary_uri(self) -> str:
        """The URI on the primary, as the superuser."""
        return self.pair.primary_uri(self.name)

    @property
    def standby_uri(self) -> str:
        """The URI on the standby, as the superuser."""
        return self.pair.standby_uri(self.name)

    def uris_as(self, who: Credentials) -> tuple[str, str]:
        """Return the URIs on the primary and on the standby as another user."""
        return (
            self.pair.primary_uri(self.name, user=who.user, password=who.password),
            self.pair.standby_uri(self.name, user=who.user, password=who.password),
        )

    async def execute(self, statement: str) -> None:
        """Run statements on the primary as the superuser."""
        await self.pair.primary.execute(statement, database=self.name)

    async def value(self, statement: str, *arguments: object) -> object:
        """Return the first value of a query on the primary."""
        return await self.pair.primary.value(statement, *arguments, database=self.name)


@asynccontextmanager
async def scratch_database(
    pair: PostgresPair, *, template: str | None = None
) -> AsyncIterator[Scratch]:
    """Create a database with a name of its own, on the standby as well; drop it afterwards."""
    name = f"test_{os.getpid()}_{next(_numbers)}"
    await pair.create_database(name, template=template)
    try:
        await pair.wait_caught_up()
        yield Scratch(pair, name)
    finally:
        await pair.drop_database(name)


async def create_schema(uri: str) -> None:
    """Create the schema as a `metastore` node does, from the migration files alone."""
    manifest = json.loads((MIGRATIONS / "manifest.json").read_text())
    connection = await asyncpg.connect(uri)
    try:
        await connection.execute(
            "CREATE TABLE _sqlx_migrations (version bigint PRIMARY KEY, description text NOT NULL,"
            " installed_on timestamptz NOT NULL DEFAULT now(), success boolean NOT NULL,"
            " checksum bytea NOT NULL, execution_time bigint NOT NULL)"
        )
        for step in manifest:
            await connection.execute((MIGRATIONS / step["file"]).read_text())
            await connection.execute(
                "INSERT INTO _sqlx_migrations VALUES ($1, $2, now(), true, $3, 1)",
                step["version"],
                step["description"],
                bytes.fromhex(step["sha384"]),
            )
        for statement in SYNC_INDEXES.values():
            await connection.execute(statement)
    finally:
        await connection.close()


@asynccontextmanager
async def select_only_user(scratch: Scratch) -> AsyncIterator[Credentials]:
    """Create a user that may log in and read all tables, and nothing else."""
    who = Credentials(f"reader_{os.getpid()}_{next(_numbers)}", secrets.token_urlsafe(12))
    role, database = quoted(who.user), quoted(scratch.name)
    await scratch.execute(
        f"""
        CREATE ROLE {role} LOGIN PASSWORD '{who.password}';
        GRANT CONNECT ON DATABASE {database} TO {role};
        GRANT USAGE ON SCHEMA public TO {role};
        GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role};
        ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO {role};
        """
    )
    await scratch.pair.wait_caught_up()
    try:
        yield who
    finally:
        await scratch.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
