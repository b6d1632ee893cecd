"""Errors of the database driver, and the metastore errors that they become.

Source: Quickwit's RPCs answer `Db` with a prefix; those that insert rows of an index answer
`NotFound` where that is missing.
"""

from __future__ import annotations

import re
from typing import Final

import asyncpg

from proxy import errors

READ_ONLY_MESSAGE: Final = (
    "the primary's database is read-only now: its disk is nearly full, a switchover is under way, "
    "or `default_transaction_read_only` is on"
)
RAW_PREFIX: Final = "error returned from database: "

# The errors that say that the connection is lost. asyncpg raises `InternalClientError` for a
# connection that the server ended while a transaction was open.
CONNECTION_LOST: Final = (
    asyncpg.PostgresConnectionError,
    asyncpg.AdminShutdownError,
    asyncpg.CrashShutdownError,
    asyncpg.CannotConnectNowError,
    asyncpg.InterfaceError,
    asyncpg.InternalClientError,
    OSError,
    EOFError,
)
# What a statement or a connection attempt can raise.
DRIVER_ERRORS: Final = (asyncpg.PostgresError, *CONNECTION_LOST)

# What the database, or the driver before it, says of a value that no column holds: a number out of
# range, a text that is too long or has a NUL character.
_BAD_VALUE: Final = (asyncpg.DataError, ValueError)
# What helps, by a part of the text that says what is wrong.
_ADVICE: Final = {
    "rejected SSL upgrade": "the server speaks no TLS, which `sslmode` in the URI asks for",
    "no encryption": "`pg_hba.conf` may allow it by TLS only: set `sslmode=require` in the URI",
    "CERTIFICATE_VERIFY_FAILED": "name the server's authority by `sslrootcert` in the URI",
    "password authentication": "put the right user and password into the URI, and restart",
}
_DENIED: Final = re.compile(
    r"permission denied for (table|sequence|schema|function|database) (\S+)"
)
# The server is up but refuses the login: a wrong password, a missing right, or no free connection.
LOGIN_REFUSALS: Final = (
    asyncpg.InvalidAuthorizationSpecificationError,
    asyncpg.InsufficientPrivilegeError,
    asyncpg.TooManyConnectionsError,
)


def translate(error: BaseException, index_id: str | None = None) -> errors.MetastoreError:
    """Return the metastore error for a driver error.

    `index_id` is the index that a request inserts into: if it is not there, the error says so.
    """
    message = describe(error)
    # A text that is too long for an index shares its code with limits of the whole server.
    if isinstance(error, _BAD_VALUE) or message.startswith("index row "):
        return errors.InvalidArgument(f"the database cannot hold a value of the request: {message}")
    if isinstance(error, asyncpg.ReadOnlySQLTransactionError):
        # Nothing was written, and the same may succeed soon.
        return errors.Unavailable(f"{READ_ONLY_MESSAGE} ({message})")
    if index_id is None and isinstance(error, asyncpg.PostgresError):
        return errors.Db(f"{RAW_PREFIX}{message}")
    if index_id is not None and isinstance(error, asyncpg.ForeignKeyViolationError):
        return errors.NotFound(errors.index(index_id))
    return errors.Db(message)


def describe(error: BaseException) -> str:
    """Return the text of a driver error on one line, without the detail that may quote rows."""
    if isinstance(error, asyncpg.InternalClientError):
        return "the database ended the connection"
    text = error.args[0] if isinstance(error, asyncpg.PostgresError) and error.args else error
    if isinstance(error, TimeoutError) and not str(text):
        return "the database did not answer in time"
    return " ".join(str(text).split()) or type(error).__name__


def explain(error: BaseException, user: str | None = None, *, read_only: bool = True) -> str:
    """Return the text of a driver error, and what helps: for want of a right a GRANT to `user`.

    `read_only` is whether the user has to write.
    """
    text = describe(error)
    for sign, advice in _ADVICE.items():
        if sign in text:
            return f"{text}: {advice}"
    denied = _DENIED.match(text)
    if denied is None or not isinstance(error, asyncpg.InsufficientPrivilegeError):
        return text
    kind, name = denied.groups()
    rights = {
        "table": "SELECT" if read_only else "SELECT, INSERT, UPDATE, DELETE",
        "sequence": "USAGE",
        "schema": "USAGE" if read_only else "USAGE, CREATE",
        "function": "EXECUTE",
        "database": "CONNECT",
    }
    target = f"{kind.upper()} {name}"
    if kind in ("table", "sequence"):
        target = f"ALL {kind.upper()}S IN SCHEMA public"
    who = f'"{user}"' if user else "<the user of this node>"
    return f"{text}: run `GRANT {rights[kind]} ON {target} TO {who}`"
