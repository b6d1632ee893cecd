"""Temporary databases and users on a PostgreSQL pair."""

from __future__ import annotations

import itertools
import json
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import asyncpg

from proxy.config import parse_postgres_uri
from proxy.postgres.parameters import session_settings
from proxy.postgres.schema import SYNC_INDEXES
from tests.support.processes import PostgresPair, quote_identifier

# The configuration and scripts that we ship for setting up replication.
POSTGRES_CONFIG_DIRECTORY = Path(__file__).resolve().parents[2] / "config" / "postgres"
MIGRATIONS = Path(__file__).resolve().parents[2] / "proxy" / "postgres" / "sql" / "migrations"
_name_suffixes = itertools.count(1)
_SESSION_SETTINGS = session_settings(parse_postgres_uri("postgresql://localhost"), read_only=True)
# Our startup parameters, as a value for PgBouncer's `ignore_startup_parameters`.
STARTUP_SETTINGS = ",".join([*_SESSION_SETTINGS, "options", "work_mem"])


@dataclass(frozen=True)
class Credentials:
    """The login of a temporary database user."""

    user: str
    password: str


@dataclass(frozen=True)
class ScratchDatabase:
    """A temporary database that is replicated from the primary to the standby."""

    pair: PostgresPair
    name: str

    @property
    def primary_uri(self) -> str:
        """The superuser's URI for the primary."""
        return self.pair.primary_uri(self.name)

    @property
    def standby_uri(self) -> str:
        """The superuser's URI for the standby."""
        return self.pair.standby_uri(self.name)

    def uris_for(self, login: Credentials) -> tuple[str, str]:
        """Return the given user's URIs for the primary and the standby."""
        return (
            self.pair.primary_uri(self.name, user=login.user, password=login.password),
            self.pair.standby_uri(self.name, user=login.user, password=login.password),
        )

    async def execute(self, statement: str) -> None:
        """Run statements on the primary as the superuser."""
        await self.pair.primary.execute(statement, database=self.name)

    async def value(self, statement: str, *arguments: object) -> Any:
        """Run a query on the primary and return the first column of its first row."""
        return await self.pair.primary.value(statement, *arguments, database=self.name)


@asynccontextmanager
async def scratch_database(
    pair: PostgresPair, *, template: str | None = None
) -> AsyncIterator[ScratchDatabase]:
    """Yield a uniquely named database once it has reached the standby, and drop it on exit."""
    name = f"test_{os.getpid()}_{next(_name_suffixes)}"
    await pair.create_database(name, template=template)
    try:
        await pair.wait_caught_up()
        yield ScratchDatabase(pair, name)
    finally:
        await pair.drop_database(name)


async def create_schema(uri: str) -> None:
    """Create the same schema as a primary node, without using our migration runner."""
    manifest = json.loads((MIGRATIONS / "manifest.json").read_text())
    connection = await asyncpg.connect(uri)
    try:
        await connection.execute(
            "CREATE TABLE _sqlx_migrations (version bigint PRIMARY KEY, description text NOT NULL,"
            " installed_on timestamptz NOT NULL DEFAULT now(), success boolean NOT NULL,"
            " checksum bytea NOT NULL, execution_time bigint NOT NULL)"
        )
        for migration in manifest:
            await connection.execute((MIGRATIONS / migration["file"]).read_text())
            await connection.execute(
                "INSERT INTO _sqlx_migrations VALUES ($1, $2, now(), true, $3, 1)",
                migration["version"],
                migration["description"],
                bytes.fromhex(migration["sha384"]),
            )
        for statement in SYNC_INDEXES.values():
            await connection.execute(statement)
    finally:
        await connection.close()


@asynccontextmanager
async def select_only_user(scratch: ScratchDatabase) -> AsyncIterator[Credentials]:
    """Yield a temporary user that can only connect and read tables."""
    login = Credentials(f"reader_{os.getpid()}_{next(_name_suffixes)}", secrets.token_urlsafe(12))
    role = quote_identifier(login.user)
    database = quote_identifier(scratch.name)
    await scratch.execute(
        f"""
        CREATE ROLE {role} LOGIN PASSWORD '{login.password}';
        GRANT CONNECT ON DATABASE {database} TO {role};
        GRANT USAGE ON SCHEMA public TO {role};
        GRANT SELECT ON ALL TABLES IN SCHEMA public TO {role};
        ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO {role};
        """
    )
    await scratch.pair.wait_caught_up()
    try:
        yield login
    finally:
        await scratch.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")
