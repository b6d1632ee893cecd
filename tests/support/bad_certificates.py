"""A stand-in for a PostgreSQL server whose certificate cannot be verified."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from datetime import UTC, datetime
from pathlib import Path

from proxy.tls import create_context
from tests.support.certificates import CertificateAuthority
from tests.support.tcp_server import tcp_server

ADVICE = {
    "name": "use a host name from the server's certificate",
    "expiry": "renew the server's certificate",
    "issuer": "set `sslrootcert`",
}


@asynccontextmanager
async def server_with_bad_certificate(
    fault: str, hosts: list[str], directory: Path
) -> AsyncIterator[str]:
    """Yield the URI of a server whose certificate has one of the faults in `ADVICE`."""
    authority = CertificateAuthority(directory)
    if fault == "name":
        issued = authority.issue("server", "elsewhere.example")
    elif fault == "expiry":
        issued = authority.issue("server", *hosts, not_after=datetime(2020, 1, 1, tzinfo=UTC))
    else:
        issued = CertificateAuthority(directory, "other").issue("server", *hosts)
    context = create_context(is_server=True)
    context.load_cert_chain(issued.cert, issued.key)

    async def start_tls(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Accept an SSLRequest. The embedded PostgreSQL lacks TLS, and no login gets further."""
        with closing(writer), suppress(OSError):
            await reader.readexactly(8)
            writer.write(b"S")
            await writer.start_tls(context)

    async with tcp_server(start_tls) as port:
        addresses = ",".join(f"{host}:{port}" for host in hosts)
        options = f"sslmode=verify-full&sslrootcert={authority.ca}"
        yield f"postgresql://user@{addresses}/db?{options}"
