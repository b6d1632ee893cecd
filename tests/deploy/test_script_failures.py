"""A script in `config/postgres` changes nothing if its user lacks the privileges to finish it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

import asyncpg
import pytest

from tests.deploy.roles import PASSWORDS, READ_ONLY, READ_WRITE, ScriptError, run_script
from tests.support.postgres import Credentials, ScratchDatabase, create_schema
from tests.support.processes import PostgresPair

ADMINISTRATOR: Final = Credentials("administrator", "administrator")
OWNER: Final = Credentials("app", "app")
VARIABLES: Final = {"METASTORE_OWNER": OWNER.user, "NEW_METASTORE": "true", **PASSWORDS}
CATALOGS: Final = """
    SELECT array_agg(entry ORDER BY entry) FROM (
        SELECT pg_authid::text FROM pg_authid
        UNION ALL SELECT pg_auth_members::text FROM pg_auth_members
        UNION ALL SELECT pg_db_role_setting::text FROM pg_db_role_setting
        UNION ALL SELECT pg_namespace::text FROM pg_namespace
        UNION ALL SELECT (datname, datacl)::text FROM pg_database
    ) AS catalogs (entry)
"""


@pytest.fixture(scope="module")
async def server() -> AsyncIterator[PostgresPair]:
    """A server of its own, because roles are shared by all databases."""
    async with PostgresPair() as pair:
        yield pair


@pytest.fixture
async def database(server: PostgresPair) -> AsyncIterator[ScratchDatabase]:
    """Quickwit's database, on a server whose administrator did not create Quickwit's user."""
    for login in (ADMINISTRATOR, OWNER):
        await server.primary.execute(
            f"CREATE ROLE {login.user} LOGIN CREATEDB CREATEROLE PASSWORD '{login.password}'"
        )
    await server.primary.execute("CREATE DATABASE existing OWNER app")
    database = ScratchDatabase(server, "existing")
    await create_schema(database.uris_for(OWNER)[0])
    yield database
    for name in ("existing", "new"):
        await server.drop_database(name)
    await server.primary.execute("DROP ROLE IF EXISTS quickwit_ro, quickwit_rw, app, administrator")


@pytest.mark.parametrize("target", ["existing", "new"])
async def test_owner_can_retry_after_an_administrator_has_failed(
    database: ScratchDatabase, target: str
) -> None:
    if await database.value("SELECT current_setting('server_version_num')::int < 160000"):
        # Before PostgreSQL 16, CREATEROLE allows joining any role other than a superuser.
        await database.execute("ALTER ROLE app SUPERUSER")
    before = await database.value(CATALOGS)
    with pytest.raises(ScriptError) as failure:
        await run_script(database.pair, "roles.sql", target, ADMINISTRATOR, **VARIABLES)
    assert await database.value(CATALOGS) == before
    assert "Run this script as" in str(failure.value)

    await run_script(database.pair, "roles.sql", database.name, OWNER, **VARIABLES)
    connection = await asyncpg.connect(database.uris_for(READ_ONLY)[0])
    assert await connection.fetchval("SELECT count(*) FROM splits") == 0
    await connection.close()


@pytest.mark.parametrize(
    ("target", "obstacle"),
    [
        ("new", "ALTER ROLE app NOCREATEDB"),
        ("new", "CREATE ROLE quickwit_rw SUPERUSER"),
        ("existing", "CREATE ROLE quickwit_rw SUPERUSER"),
        (
            "existing",
            (
                "ALTER SCHEMA public OWNER TO postgres; REVOKE ALL ON SCHEMA public FROM PUBLIC;"
                "GRANT ALL ON SCHEMA public TO app"
            ),
        ),
        (
            "existing",
            (
                "ALTER DATABASE existing OWNER TO postgres;"
                "REVOKE ALL ON DATABASE existing FROM PUBLIC;"
                "GRANT ALL ON DATABASE existing TO app"
            ),
        ),
    ],
    ids=["createdb", "role-and-new-database", "role", "schema", "database"],
)
async def test_missing_privilege_leaves_nothing_behind(
    database: ScratchDatabase, target: str, obstacle: str
) -> None:
    await database.execute(obstacle)
    before = await database.value(CATALOGS)
    variables = VARIABLES | {"READ_WRITE_PASSWORD": ""}
    with pytest.raises(ScriptError):
        await run_script(database.pair, "roles.sql", target, OWNER, **variables)
    assert await database.value(CATALOGS) == before


@pytest.mark.parametrize("variable", ["READ_ONLY_PASSWORD", "READ_WRITE_PASSWORD"])
async def test_second_metastore_does_not_change_the_passwords_of_the_first(
    database: ScratchDatabase, variable: str
) -> None:
    pair = database.pair
    await run_script(pair, "roles.sql", database.name, **VARIABLES)
    shared = VARIABLES | dict.fromkeys(PASSWORDS, "")
    changed = shared | {variable: "changed"}
    before = await database.value(CATALOGS)
    with pytest.raises(ScriptError, match="another database uses"):
        await run_script(pair, "roles.sql", "new", **changed)
    assert await database.value(CATALOGS) == before

    await run_script(pair, "roles.sql", "new", **shared)
    for login in (READ_ONLY, READ_WRITE):
        for name in (database.name, "new"):
            uri = pair.primary_uri(name, user=login.user, password=login.password)
            await (await asyncpg.connect(uri)).close()
    # Once the roles are shared on purpose, their passwords can be rotated.
    await run_script(pair, "roles.sql", "new", **changed)


async def test_revoke_fails_unless_it_keeps_other_users_out(database: ScratchDatabase) -> None:
    before = await database.value(CATALOGS)
    with pytest.raises(ScriptError, match="owner"):
        await run_script(database.pair, "revoke_public.sql", database.name, ADMINISTRATOR)
    assert await database.value(CATALOGS) == before

    await run_script(database.pair, "revoke_public.sql", database.name, OWNER)
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        await asyncpg.connect(database.uris_for(ADMINISTRATOR)[0])
    assert not await database.value("SELECT has_schema_privilege('public', 'public', 'USAGE')")
