"""Connection parameters for asyncpg, following libpq where the two differ.

Password files and certificates are read for every new connection, so they can be rotated without a
restart.
"""

from __future__ import annotations

import getpass
import os
import re
import ssl
import stat
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from proxy.config import PostgresUri
from proxy.tls import create_context

DEFAULT_PORT: Final = 5432
# The name that Quickwit uses. Read-only pools use another, so that writers can be recognized.
APPLICATION_NAME: Final = "quickwit-metastore"
READ_ONLY_APPLICATION_NAME: Final = "quickwit-metastore-read-only"
# With the default of 4, the planner prefers sequential scans even when a table is in memory.
RANDOM_PAGE_COST: Final = "1.1"

# asyncpg accepts these only in a DSN.
_TLS_PARAMETERS: Final = ("sslcert", "sslcrl", "sslkey", "sslmode", "sslpassword", "sslrootcert")
# host:port:database:user:password, where a backslash escapes the next character.
_PASSWORD_FILE_ENTRY: Final = re.compile(":".join([r"((?:\\.|\\$|[^\\:])*)"] * 5))
# Makes a transaction fail if row-level security would hide rows from it.
REQUIRE_ALL_ROWS: Final = "SET LOCAL row_security = off"


def session_settings(
    uri: PostgresUri, application_name: str = APPLICATION_NAME, *, read_only: bool
) -> dict[str, str]:
    """Return the startup settings for a connection, including all of those in the URI."""
    if read_only and application_name == APPLICATION_NAME:
        application_name = READ_ONLY_APPLICATION_NAME
    # Every version of PgBouncer supports these four.
    required = {
        "application_name": application_name,
        "client_encoding": "UTF8",
        "DateStyle": "ISO, MDY",
        "TimeZone": "UTC",
    }
    if uri.is_pooled:
        return uri.server_settings | required
    required["extra_float_digits"] = "2"
    # Fail instead of silently omitting rows. Behind a pooler, use `REQUIRE_ALL_ROWS` instead.
    required["row_security"] = "off"
    # At a stricter level, a single statement can fail after waiting for a row lock.
    required["default_transaction_isolation"] = "read committed"
    if read_only:
        required["default_transaction_read_only"] = "on"
    defaults = {
        # Limits how long a node that has disappeared can hold its locks.
        "idle_in_transaction_session_timeout": "60s",
        "random_page_cost": RANDOM_PAGE_COST,
    }
    # A startup parameter would override the same setting in `options`.
    for name in uri.requested_settings:
        defaults.pop(name, None)
    return defaults | uri.server_settings | required


def connect_arguments(uri: PostgresUri) -> dict[str, Any]:
    """Return the keyword arguments for `asyncpg.connect`, except for `server_settings`.

    Anything that the URI omits is left out, so that asyncpg falls back to the `PG*` variables.

    Raises:
        OSError: The password file, a certificate or a key is unusable.
    """
    arguments: dict[str, Any] = {
        "host": list(uri.hosts) if any(uri.hosts) else None,
        "user": uri.user,
        "password": uri.password or os.getenv("PGPASSWORD") or _read_password_file(uri),
        "database": uri.database,
        "target_session_attrs": uri.session_attrs,
        "statement_cache_size": uri.statement_cache_size,
    }
    if any(uri.ports):
        ports = [port or DEFAULT_PORT for port in uri.ports]
        arguments["port"] = ports if any(uri.hosts) else ports[0]
    tls = {name: value for name, value in uri.parameters if name in _TLS_PARAMETERS}
    if _uses_system_cas(tls):
        arguments["ssl"] = _system_ca_context(tls)
    elif tls:
        arguments["dsn"] = f"postgresql://?{urlencode(tls)}"
    return {name: value for name, value in arguments.items() if value is not None}


def _uses_system_cas(tls: Mapping[str, str]) -> bool:
    """Return whether to verify the server against the system's CAs, which asyncpg cannot do.

    Unlike libpq, Quickwit needs no CA file to verify a server, and users copy its URI.
    """
    ca_file = _find_file(tls.get("sslrootcert"), "PGSSLROOTCERT", ".postgresql/root.crt")
    if ca_file is not None:
        return str(ca_file) == "system"
    return tls.get("sslmode", os.getenv("PGSSLMODE")) in ("verify-ca", "verify-full")


def _system_ca_context(tls: Mapping[str, str]) -> ssl.SSLContext:
    """Return a `verify-full` context. Given one, asyncpg ignores all other TLS parameters.

    The host name is verified even for `verify-ca`, because public CAs issue certificates to anyone.
    """
    crl = _find_file(tls.get("sslcrl"), "PGSSLCRL", ".postgresql/root.crl")
    certificate = _find_file(tls.get("sslcert"), "PGSSLCERT", ".postgresql/postgresql.crt")
    key = None
    if certificate is not None:
        key = _find_file(tls.get("sslkey"), "PGSSLKEY", ".postgresql/postgresql.key")
    paths = (ssl.get_default_verify_paths().cafile, crl, certificate, key)
    contents = tuple(Path(path).read_bytes() for path in paths if path is not None)
    return _build_context(crl, certificate, key, tls.get("sslpassword", ""), contents)


@lru_cache(maxsize=16)
def _build_context(
    crl: Path | None,
    certificate: Path | None,
    key: Path | None,
    password: str,
    _file_contents: tuple[bytes, ...],
) -> ssl.SSLContext:
    """Build a context once per version of the files. Loading the system's CAs takes about 0.1 s."""
    context = create_context()
    context.load_default_certs()
    if crl is not None:
        context.load_verify_locations(crl)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    if certificate is not None:
        # Without a password argument, OpenSSL would prompt for one on the terminal.
        context.load_cert_chain(certificate, key, password=password)
    return context


def _find_file(parameter: str | None, variable: str, default_in_home: str) -> Path | None:
    """Locate a file as libpq does: by URI parameter, environment variable or default path."""
    if configured := parameter or os.getenv(variable):
        return Path(configured)
    try:
        default = Path.home() / default_in_home
        return default if default.exists() else None
    except (RuntimeError, OSError):
        # Containers often run without an accessible home directory.
        return None


def _read_password_file(uri: PostgresUri) -> str | None:
    """Look up the password for the URI's first host. asyncpg's parser keeps escape characters."""
    path = _find_file(dict(uri.parameters).get("passfile"), "PGPASSFILE", ".pgpass")
    if path is None or not path.is_file():
        return None
    host = uri.hosts[0] or os.getenv("PGHOST") or "localhost"
    if host.startswith("/"):
        host = "localhost"
    port = str(uri.ports[0] or os.getenv("PGPORT") or DEFAULT_PORT)
    user = uri.user or os.getenv("PGUSER") or getpass.getuser()
    database = uri.database or os.getenv("PGDATABASE") or user
    password = find_password(path.read_text("utf-8", "replace"), (host, port, database, user))
    if password is not None and path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise PermissionError(f"password file {path} has group or world access: use mode 0600")
    return password


def find_password(contents: str, target: Sequence[str]) -> str | None:
    """Return the password of the first matching entry in a libpq password file.

    Args:
        target: The host, port, database and user to match.
    """
    for line in contents.split("\n"):
        entry = _PASSWORD_FILE_ENTRY.match(line)
        if entry is None or line.startswith("#"):
            continue
        *patterns, password = entry.groups()
        fields = zip(patterns, target, strict=True)
        if all(pattern == "*" or _unescape(pattern) == value for pattern, value in fields):
            return _unescape(password)
    return None


def _unescape(field: str) -> str:
    return re.sub(r"\\(.)", r"\1", field)
