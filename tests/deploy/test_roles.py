"""`config/postgres`: the roles suffice for the nodes, and nobody else loses anything."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from dataclasses import replace

import asyncpg
import pytest

from tests.deploy.roles import (
    OWNER,
    PASSWORDS,
    READ_ONLY,
    READ_WRITE,
    granted_database,
    run_script,
)
from tests.support.postgres import Credentials, Scratch, create_schema, scratch_database
from tests.support.processes import PostgresPair, quoted


async def can_connect(scratch: Scratch, who: Credentials) -> bool:
    try:
        await (await asyncpg.connect(scratch.uris_as(who)[0])).close()
    except asyncpg.InsufficientPrivilegeError:
        return False
    return True


@pytest.fixture
async def other(pg: PostgresPair) -> AsyncIterator[Credentials]:
    """Somebody who has nothing to do with the metastore, and may make databases and roles."""
    who = Credentials(f"other_{secrets.token_hex(4)}", secrets.token_urlsafe(12))
    await pg.primary.execute(
        f"CREATE ROLE {who.user} LOGIN CREATEDB CREATEROLE PASSWORD '{who.password}'"
    )
    yield who
    await pg.primary.execute(f"DROP OWNED BY {who.user}; DROP ROLE {who.user}")


@pytest.fixture
async def granted(pg: PostgresPair) -> AsyncIterator[Scratch]:
    """A database that the script makes, with the schema made by its owner."""
    async with granted_database(pg) as scratch:
        await create_schema(scratch.uris_as(OWNER)[0])
        yield scratch


async def test_the_nodes_may_do_what_they_must_and_no_more(granted: Scratch) -> None:
    """Tables that a migration makes after the script are theirs as well."""
    rights = """
        SELECT tablename, string_agg(privilege_type, ' ' ORDER BY privilege_type)
        FROM pg_tables LEFT JOIN information_schema.role_table_grants
            ON table_name = tablename AND grantee = '{}'
        WHERE schemaname = 'public' GROUP BY 1
    """
    connection = await asyncpg.connect(granted.primary_uri)
    found = {
        who.user: {rights for _, rights in await connection.fetch(rights.format(who.user))}
        for who in (READ_WRITE, READ_ONLY)
    }
    await connection.close()
    assert found == {"quickwit_rw": {"DELETE INSERT SELECT UPDATE"}, "quickwit_ro": {"SELECT"}}


async def test_others_keep_what_they_have(pg: PostgresPair, other: Credentials) -> None:
    """In a database that they share with the metastore."""
    async with scratch_database(pg) as scratch:
        await scratch.execute(f"CREATE TABLE theirs (); ALTER TABLE theirs OWNER TO {other.user}")
        rights = f"""
            SELECT has_database_privilege('{other.user}', current_database(), 'TEMP')
                AND has_schema_privilege('{other.user}', 'public', 'USAGE')
                AND (SELECT relacl IS NULL FROM pg_class WHERE relname = 'theirs')
        """
        for _ in range(2):
            assert await run_script(pg, "roles.sql", scratch.name, **PASSWORDS) == ""
            assert await scratch.value(rights)
        assert await can_connect(scratch, other)
        # The step that takes rights away is another one.
        assert await run_script(pg, "revoke_public.sql", scratch.name) == ""
        assert not await can_connect(scratch, other)
        for who in (OWNER, READ_WRITE, READ_ONLY):
            assert await can_connect(scratch, who)


async def test_tables_of_quickwits_own_user(pg: PostgresPair, other: Credentials) -> None:
    async with scratch_database(pg) as scratch:
        name = quoted(scratch.name)
        await scratch.execute(f"ALTER DATABASE {name} OWNER TO {other.user}")
        await create_schema(scratch.uris_as(other)[0])
        said = await run_script(pg, "roles.sql", scratch.name, **PASSWORDS)
        assert f"set METASTORE_OWNER={other.user}" in said
        given = {"METASTORE_OWNER": other.user, **PASSWORDS}
        assert await run_script(pg, "roles.sql", scratch.name, **given) == ""
        # Quickwit's nodes still log in by the password that they know.
        assert await can_connect(scratch, other)
        connection = await asyncpg.connect(scratch.uris_as(READ_ONLY)[0])
        assert await connection.fetchval("SELECT count(*) FROM _sqlx_migrations")
        await connection.close()


async def test_an_administrator_need_not_be_a_superuser(
    pg: PostgresPair, granted: Scratch, other: Credentials
) -> None:
    """As on managed services. The roles are new there: only who made them may change them."""
    names = {"quickwit_rw": "quickwit_rw_kept", "quickwit_ro": "quickwit_ro_kept"}
    database = f"managed_{secrets.token_hex(4)}"
    owner = f"owner_{secrets.token_hex(4)}"
    for name, kept in names.items():
        await pg.primary.execute(f"ALTER ROLE {name} RENAME TO {kept}")
    try:
        given = {"METASTORE_OWNER": owner, **PASSWORDS}
        for _ in range(2):
            assert await run_script(pg, "roles.sql", database, other, **given) == ""
        scratch = replace(granted, name=database)
        await create_schema(scratch.uris_as(Credentials(owner, OWNER.password))[0])
        assert await can_connect(scratch, READ_ONLY)
    finally:
        await pg.drop_database(database)
        for name, kept in names.items():
            await pg.primary.execute(
                f"DROP ROLE IF EXISTS {name}; ALTER ROLE {kept} RENAME TO {name}"
            )
        await pg.primary.execute(f"DROP ROLE IF EXISTS {owner}")
