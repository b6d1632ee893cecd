"""Limits on the HTTP port."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
import sys
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from proxy.status import listener
from proxy.status.listener import MAX_CONNECTIONS, MAX_REQUEST_BYTES
from proxy.tls import TlsFiles
from tests.status.support import ScriptedNode
from tests.status.test_http import get
from tests.support.certificates import CertificateAuthority, tls_settings
from tests.support.waiting import until

UNFINISHED_REQUEST = b"GET /health/livez HTTP/1.1\r\nHost: node\r\n"
LARGE_HEADER = b"X-Padding: " + b"x" * 8000 + b"\r\n"
UNFINISHED_HANDSHAKE = bytes.fromhex("16030100a5010000a10303")


class RawClients(ExitStack):
    """Opens TCP connections and closes them when the test ends."""

    async def send(self, url: str, data: bytes, source: str = "127.0.0.1") -> socket.socket:
        loop = asyncio.get_running_loop()
        connection = self.enter_context(socket.socket())
        connection.setblocking(False)
        connection.bind((source, 0))
        await loop.sock_connect(connection, ("127.0.0.1", urlsplit(url).port))
        with suppress(ConnectionError):
            await loop.sock_sendall(connection, data)
        return connection


@pytest.fixture
def clients() -> Iterator[RawClients]:
    with RawClients() as clients:
        yield clients


@pytest.fixture(params=["plaintext", "tls"])
def tls(request: pytest.FixtureRequest, tmp_path: Path) -> TlsFiles | None:
    if request.param == "plaintext":
        return None
    authority = CertificateAuthority(tmp_path)
    files = TlsFiles(tls_settings(authority.issue("node"), authority.ca), "rest.tls")
    files.load()
    return files


def is_open(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(4096))
    except BlockingIOError:
        return True
    except ConnectionError:
        return False


async def read_until_closed(connection: socket.socket) -> bytes:
    received = b""
    async with asyncio.timeout(5):
        with suppress(ConnectionError):
            while chunk := await asyncio.get_running_loop().sock_recv(connection, 4096):
                received += chunk
    return received


async def test_probes_succeed_during_a_flood_of_unfinished_requests(
    clients: RawClients, tls: TlsFiles | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "CONNECTION_TIMEOUT_SECONDS", 600.0)
    data = UNFINISHED_REQUEST + 3 * LARGE_HEADER
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if tls is not None:
        data = UNFINISHED_HANDSHAKE
        context.load_verify_locations(tls.settings.ca_path)
        context.load_cert_chain(tls.settings.cert_path, tls.settings.key_path)
    async with ScriptedNode().serve(tls) as url:
        flood = []
        for _ in range(3):
            flood += [await clients.send(url, data) for _ in range(200)]
            assert (await get(f"{url}/health/livez", ssl=context)).status == 200
            await until(lambda: sum(map(is_open, flood)) <= MAX_CONNECTIONS)  # noqa: B023


@pytest.mark.skipif(sys.platform != "linux", reason="needs a second loopback address")
async def test_flood_does_not_evict_another_host(clients: RawClients) -> None:
    async with ScriptedNode().serve() as url:
        probe = await clients.send(url, UNFINISHED_REQUEST, source="127.0.0.2")
        flood = [await clients.send(url, b"") for _ in range(MAX_CONNECTIONS + 10)]
        await until(lambda: not is_open(flood[0]))
        probe.send(b"\r\n")
        assert (await read_until_closed(probe)).endswith(b"true")


async def test_stalled_connections_time_out(
    clients: RawClients, tls: TlsFiles | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "CONNECTION_TIMEOUT_SECONDS", 0.05)
    async with ScriptedNode().serve(tls) as url:
        for data in (b"", UNFINISHED_REQUEST if tls is None else UNFINISHED_HANDSHAKE):
            assert await read_until_closed(await clients.send(url, data)) == b""


@pytest.mark.parametrize(
    "data",
    [
        UNFINISHED_REQUEST + 5 * LARGE_HEADER,
        UNFINISHED_REQUEST + b"Content-Length: 999999999\r\n\r\n" + b"x" * MAX_REQUEST_BYTES,
    ],
    ids=["headers", "body"],
)
async def test_oversized_request_is_rejected(
    clients: RawClients, data: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    async with ScriptedNode().serve() as url:
        assert b" 431 " in await read_until_closed(await clients.send(url, data))
    assert f"larger than {MAX_REQUEST_BYTES} bytes" in caplog.text


async def test_large_cookie_is_accepted() -> None:
    async with ScriptedNode().serve() as url:
        assert (await get(url, headers={"Cookie": "session=" + "x" * 16_000})).status == 200


async def test_pipelined_requests_get_one_response(clients: RawClients) -> None:
    async with ScriptedNode().serve() as url:
        connection = await clients.send(url, 100 * (UNFINISHED_REQUEST + b"\r\n"))
        assert (await read_until_closed(connection)).count(b"200 OK") == 1


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (UNFINISHED_HANDSHAKE + b"x" * 160, "received TLS on a plaintext port"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "received HTTP/2 on an HTTP/1.1 port"),
        (b"GET / HTTP/1.1\r\nAuthorization Bearer t0ken\r\n\r\n", "not a valid HTTP/1.1 request"),
    ],
    ids=["TLS", "HTTP/2", "bad header"],
)
async def test_malformed_request_is_logged_without_its_content(
    clients: RawClients, data: bytes, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with ScriptedNode().serve() as url:
        assert b" 400 " in await read_until_closed(await clients.send(url, data))
    [record] = [record for record in caplog.records if record.name == listener.__name__]
    assert (record.levelname, record.exc_info) == ("WARNING", None)
    assert record.getMessage().startswith(f"HTTP request rejected: {reason}")
    assert "t0ken" not in caplog.text
