"""Brings the schema up to date, or checks that it is.

Source: the table `_sqlx_migrations`, the advisory locks, the rules and the messages are Quickwit's
(through the sqlx library), and so are versions, descriptions and checksums: its nodes and ours can
start on one database in any order, even at once. A checksum is the SHA-384 of Quickwit's file, not
of ours, whose SQL is written anew and leaves the same catalog and data.

One index is ours, and optional: local copies use it to find changed splits. Quickwit's
migrations and nodes do not notice it.

We differ in three ways that Quickwit cannot see. All required migrations are one transaction:
a failure leaves nothing behind, and it needs no session, which PgBouncer would not give. Timeouts
of the role do not hold for migrations. An invalid index that an interrupted deferred migration has
left is built again.
"""

from __future__ import annotations

import asyncio
import json
import logging
import zlib
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cache
from importlib import resources
from time import perf_counter_ns
from typing import Final

import asyncpg

from proxy import errors
from proxy.postgres.connector import Connection
from proxy.postgres.errors import CONNECTION_LOST, DRIVER_ERRORS, explain
from proxy.postgres.pool import Database
from proxy.postgres.queries import read_query

RUN_FAILED: Final = "failed to run PostgreSQL migrations"
CHECK_FAILED: Final = "failed to validate PostgreSQL migrations"

LOCK_FACTOR: Final = 0x3D32AD9E
DEFERRED_LOCK: Final = (424242, 1789)
CHANGES_INDEX: Final = "metastore_proxy_splits_update_timestamp_idx"
# How often the lock of another node is asked for, and how long an answer may take, in seconds.
LOCK_INTERVAL: Final = 0.5
LOCK_TIMEOUT: Final = 10.0
_CLOSE_TIMEOUT: Final = 2.0
_REMEDY: Final = "run `metastore-proxy migrate` or start a metastore node on the primary"
# The newest migration of Quickwit 0.8.
LAST_OF_0_8: Final = 16
_LEAVES_0_8: Final = (
    "the schema is that of Quickwit 0.8 or older, whose nodes can neither write nor start once it "
    "is completed: back up the database, then run `metastore-proxy migrate --upgrade-from-0.8`"
)
_OTHER_USER: Final = (
    "or run `metastore-proxy migrate` as the user who owns the tables, and this node with "
    "`QW_POSTGRES_SKIP_MIGRATIONS=true`"
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Migration:
    """One step of the schema.

    is_deferred        whether nodes can serve without it
    concurrent_index   the index that the step builds concurrently. Such a step is one statement
                       outside a transaction, and leaves an invalid index when it is interrupted.
    """

    version: int
    description: str
    checksum: bytes
    is_deferred: bool
    sql: str = field(repr=False)
    concurrent_index: str | None = None

    def __str__(self) -> str:
        return f"{self.version} ({self.description})"


@cache
def known_migrations(*, deferred: bool) -> tuple[Migration, ...]:
    """Return the required or the deferred migrations, in version order."""
    folder = resources.files("proxy.postgres").joinpath("sql", "migrations")
    entries = json.loads(folder.joinpath("manifest.json").read_text(encoding="utf-8"))
    return tuple(
        Migration(
            version=entry["version"],
            description=entry["description"],
            checksum=bytes.fromhex(entry["sha384"]),
            is_deferred=deferred,
            sql=folder.joinpath(entry["file"]).read_text(encoding="utf-8"),
            concurrent_index=entry.get("concurrent_index"),
        )
        for entry in entries
        if (entry["track"] == "deferred") is deferred
    )


class State(StrEnum):
    """What the database records of a migration; `UNKNOWN` is one that only it knows."""

    APPLIED = "applied"
    MISSING = "missing"
    DIRTY = "dirty"
    MISMATCH = "mismatch"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class MigrationStatus:
    """The state of one migration. `migration` is None for an unknown one."""

    version: int
    description: str
    state: State
    migration: Migration | None


class DeferredOutcome(StrEnum):
    """How `apply_deferred` ended; `ELSEWHERE` means that another node is at it."""

    APPLIED = "applied"
    UP_TO_DATE = "up_to_date"
    ELSEWHERE = "elsewhere"
    FAILED = "failed"


class _Problem(Exception):
    """Why migrations cannot be applied, or do not pass the check."""


def lock_key(database_name: str) -> int:
    """Return the key of the advisory lock under which a database is migrated."""
    return LOCK_FACTOR * zlib.crc32(database_name.encode())


async def apply(
    database: Database,
    *,
    lock: bool = True,
    from_0_8: bool = False,
    migrations: Sequence[Migration] | None = None,
) -> tuple[Migration, ...]:
    """Apply the required migrations that the database lacks, all or none, and return them.

    A schema of Quickwit 0.8 or older is left alone unless `from_0_8` is true: there is no way back.

    With `lock`, waits without limit for another node that is migrating, and then finds its work
    done. `database` need not be open. `migrations` replaces the required ones.

    `Connection` when the database cannot be reached or goes away. `Internal` when it is read-only,
    records a failed migration, another checksum or a schema of 0.8, or when a migration fails.
    """
    wanted = known_migrations(deferred=False) if migrations is None else migrations
    with _translated_errors(RUN_FAILED, database):
        async with _transaction(database) as connection:
            name = await _prepare(connection, database)
            if lock:
                await _lock(connection, lock_key(name))
            return await _apply_missing(connection, wanted, from_0_8=from_0_8)


async def apply_deferred(database: Database) -> DeferredOutcome:
    """Apply the migrations that nodes can serve without, unless another node is doing so.

    May take long, and does not block writers. An index that an interrupted build has left invalid
    is built again. Call it after `apply`. Failures are logged, never raised. When cancelled, the
    build stops and the next call repairs what it leaves.
    """
    try:
        with _translated_errors(RUN_FAILED, database):
            # A concurrent build cannot run in a transaction, so a second connection holds the lock.
            async with _connected(database) as connection, _transaction(database) as guard:
                await _prepare(guard, database)
                if not await guard.fetchval(_query("try_deferred_lock"), *DEFERRED_LOCK):
                    return DeferredOutcome.ELSEWHERE
                # Ends the snapshot of the last query, which a concurrent build would wait for.
                await guard.execute("SELECT 1")
                if not database.uri.is_pooled:
                    await connection.execute(_query("disable_timeouts"), False)
                return await _build_deferred(connection, known_migrations(deferred=True))
    except errors.MetastoreError as error:
        _log.warning("deferred migrations failed", extra={"error": str(error)})
        return DeferredOutcome.FAILED


async def status(connection: Connection, database: Database | None = None) -> list[MigrationStatus]:
    """Return the state of every known or recorded migration, in version order. Only reads.

    Without the table `_sqlx_migrations` all are missing. `Internal` when the table cannot be read;
    the error names the user of `database`.
    """
    with _translated_errors(CHECK_FAILED, database):
        known = known_migrations(deferred=False) + known_migrations(deferred=True)
        return await _read_states(connection, known)


def find_problem(states: Sequence[MigrationStatus]) -> str:
    """Return why nodes cannot serve from a schema in these states; "" when it is complete."""
    required = [one for one in states if one.migration and not one.migration.is_deferred]
    dirty = [one for one in states if one.state is State.DIRTY]
    if wrong := _find_wrong([*dirty, *required]):
        return wrong
    missing = [str(one.version) for one in required if one.state is State.MISSING]
    if len(missing) == len(required):
        return f"the schema was never created: {_REMEDY}"
    return f"missing required migration {', '.join(missing)}: {_REMEDY}" if missing else ""


async def _read_states(
    connection: Connection, wanted: Sequence[Migration]
) -> list[MigrationStatus]:
    """Return the states of the wanted migrations and of others that are recorded."""
    has_table = await connection.fetchval(_query("table_exists"))
    rows = await connection.fetch(_query("list")) if has_table else []
    known, recorded = {each.version: each for each in wanted}, {row["version"]: row for row in rows}
    found = []
    for version in sorted(known.keys() | recorded.keys()):
        migration, row = known.get(version), recorded.get(version)
        if row is None:
            state = State.MISSING
        elif not row["success"]:
            state = State.DIRTY
        elif migration is None:
            state = State.UNKNOWN
        else:
            state = State.APPLIED if row["checksum"] == migration.checksum else State.MISMATCH
        description = migration.description if migration else recorded[version]["description"]
        found.append(MigrationStatus(version, description, state, migration))
    return found


def _find_wrong(states: Sequence[MigrationStatus]) -> str:
    """Describe the first migration that is dirty or has another checksum; "" if there is none."""
    for each in states:
        if each.state is State.DIRTY:
            return (
                f"migration {each.version} is dirty ({each.description} was begun and not "
                "finished): restore the schema by hand, then delete its row from `_sqlx_migrations`"
            )
        if each.state is State.MISMATCH:
            return (
                f"the checksum of migration {each.version} ({each.description}) differs between "
                "database and expected value: use a database migrated by a released version of "
                "Quickwit or of this program"
            )
    return ""


async def _lock(connection: Connection, key: int) -> None:
    """Wait for the migration lock by polling, because networks drop silent connections."""
    is_waiting = False
    while not await connection.fetchval(_query("try_lock"), key, timeout=LOCK_TIMEOUT):
        if not is_waiting:
            _log.info("waiting for another node to finish its migrations")
        is_waiting = True
        await asyncio.sleep(LOCK_INTERVAL)


async def _apply_missing(
    connection: Connection, wanted: Sequence[Migration], *, from_0_8: bool = True
) -> tuple[Migration, ...]:
    states = await _read_states(connection, wanted)
    if wrong := _find_wrong(states):
        raise _Problem(wrong)
    versions = {each.version for each in states if each.state is State.MISSING}
    missing = tuple(migration for migration in wanted if migration.version in versions)
    newest = max((each.version for each in states if each.version not in versions), default=0)
    if missing and 0 < newest <= LAST_OF_0_8 and not from_0_8:
        raise _Problem(_LEAVES_0_8)
    if missing:
        await connection.execute(_query("create_table"))
    for migration in missing:
        _log.info("applying migration", extra={"migration": str(migration)})
        started = perf_counter_ns()
        try:
            await connection.execute(migration.sql)
        except DRIVER_ERRORS as error:
            error.add_note(f"migration {migration}")
            raise
        facts = (migration.version, migration.description, migration.checksum)
        await connection.execute(_query("insert"), *facts, perf_counter_ns() - started)
    return missing


async def _build_deferred(connection: Connection, wanted: Sequence[Migration]) -> DeferredOutcome:
    """Repair what interrupted builds have left, then build what is missing."""
    indexes = {each.concurrent_index: each.sql for each in wanted if each.concurrent_index}
    create = f"CREATE INDEX CONCURRENTLY {CHANGES_INDEX} ON splits (update_timestamp)"
    has_built = False
    for index, sql in (indexes | {CHANGES_INDEX: create}).items():
        if invalid := await connection.fetchrow(_query("invalid_index"), index):
            if invalid["is_being_built"]:
                return DeferredOutcome.ELSEWHERE
            _log.warning("rebuilding an invalid index", extra={"index": index})
            await connection.execute(invalid["drop_statement"])
            await connection.execute(sql)
            has_built = True
    has_built |= bool(await _apply_missing(connection, wanted))
    if await connection.fetchval("SELECT to_regclass($1) IS NULL", CHANGES_INDEX):
        await connection.execute(create)
        has_built = True
    return DeferredOutcome.APPLIED if has_built else DeferredOutcome.UP_TO_DATE


async def _prepare(connection: Connection, database: Database) -> str:
    """Lift the timeouts for the transaction and return the name of the database."""
    (facts,) = await connection.fetch(_query("session_facts"))
    if facts["is_standby"]:
        raise _Problem("the server is a standby: point `metastore_uri` at the primary")
    # A primary that is read-only for now may lack no migration, and then serves reads.
    if database.read_only:
        raise _Problem(
            "the session is read-only: unset `QW_POSTGRES_READ_ONLY`, or set "
            "`QW_POSTGRES_SKIP_MIGRATIONS` to check migrations only"
        )
    await connection.execute(_query("disable_timeouts"), True)
    return str(facts["database"])


@asynccontextmanager
async def _connected(database: Database) -> AsyncIterator[Connection]:
    """Lend a connection outside the pool, whose limits would cut a migration short."""
    connection = await database.connect()
    try:
        yield connection
    finally:
        with suppress(*DRIVER_ERRORS):
            await connection.close(timeout=_CLOSE_TIMEOUT)


@asynccontextmanager
async def _transaction(database: Database) -> AsyncIterator[Connection]:
    """Lend a connection in a transaction. After an exception, closing it rolls back."""
    async with _connected(database) as connection:
        await connection.execute("BEGIN")
        yield connection
        await connection.execute("COMMIT")


@contextmanager
def _translated_errors(message: str, database: Database | None = None) -> Iterator[None]:
    try:
        yield
    except _Problem as problem:
        raise errors.Internal(message, str(problem)) from problem
    except DRIVER_ERRORS as error:
        text = explain(error) if database is None else database.explain(error)
        for note in getattr(error, "__notes__", ()):
            text = f"{note} failed: {text}"
        if isinstance(error, CONNECTION_LOST):
            raise errors.Connection(f"{message}: {text}") from error
        if message is RUN_FAILED and isinstance(error, asyncpg.InsufficientPrivilegeError):
            text += f"; {_OTHER_USER}"
        raise errors.Internal(message, text) from error


def _query(name: str) -> str:
    return read_query("proxy.postgres", f"schema/{name}")
