"""Databases that the scripts of `config/postgres` set up."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.support.postgres import SETUP, Credentials, Scratch, scratch_database
from tests.support.processes import PostgresPair

PASSWORDS = {
    "OWNER_PASSWORD": secrets.token_urlsafe(12),
    "READ_WRITE_PASSWORD": secrets.token_urlsafe(12),
    "READ_ONLY_PASSWORD": secrets.token_urlsafe(12),
}
OWNER = Credentials("quickwit_owner", PASSWORDS["OWNER_PASSWORD"])
READ_WRITE = Credentials("quickwit_rw", PASSWORDS["READ_WRITE_PASSWORD"])
READ_ONLY = Credentials("quickwit_ro", PASSWORDS["READ_ONLY_PASSWORD"])


async def run_script(
    pair: PostgresPair, script: str, database: str, who: Credentials | None = None, **given: str
) -> str:
    """Run a file by psql as an operator does; return what it says if it fails, else ""."""
    who = who or Credentials("postgres", pair.password)
    process = await asyncio.create_subprocess_exec(
        str(pair.binaries / "psql"),
        "--no-psqlrc",
        f"--dbname={pair.primary_uri(user=who.user, password=who.password)}",
        f"--file={SETUP / script}",
        env={"METASTORE_DATABASE": database, **given},
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
    )
    _, said = await process.communicate()
    return said.decode() if process.returncode else ""


@asynccontextmanager
async def granted_database(pair: PostgresPair) -> AsyncIterator[Scratch]:
    """Lend a database that `roles.sql` has made, without a schema."""
    async with scratch_database(pair) as scratch:
        await pair.drop_database(scratch.name)
        assert await run_script(pair, "roles.sql", scratch.name, **PASSWORDS) == ""
        yield scratch
