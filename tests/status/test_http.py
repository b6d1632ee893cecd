"""Health, metrics and status over HTTP, and what a browser makes of the page."""

from __future__ import annotations

import asyncio
import logging
import shutil
import socket
import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from msgspec.structs import replace

from proxy import errors
from proxy.cli.demo.processes import free_port
from proxy.roles import Role
from proxy.routing.readiness import Readiness
from proxy.status.http import HttpServer
from proxy.tls import TlsFiles
from tests.status.status_source import Source, backend, member
from tests.support.certificates import Authority, tls_settings


@asynccontextmanager
async def serve(source: Source, tls: TlsFiles | None = None, **ports: Any) -> AsyncIterator[str]:
    """Serve a node's HTTP port; yield its URL."""
    config = replace(source.config, listen_address="127.0.0.1", rest_listen_port=0, **ports)
    server = HttpServer(config, lambda: source.readiness, source.metrics, source.page, tls)
    try:
        await server.open()
        yield f"{'http' if tls is None else 'https'}://127.0.0.1:{server.port}"
    finally:
        await server.close()


async def get(url: str, **options: Any) -> tuple[int, str, Any]:
    """Return status, body and headers of an answer."""
    async with aiohttp.ClientSession() as session, session.get(url, **options) as response:
        return response.status, await response.text(), response.headers


async def test_probes_get_quickwits_answers_and_the_reason() -> None:
    source = Source()
    async with serve(source) as url:
        assert (await get(f"{url}/health/livez"))[:2] == (200, "true")
        assert (await get(f"{url}/health/readyz"))[:2] == (200, "true")
        source.readiness = Readiness(conditions={"backend_serves": "no backend serves", "a": ""})
        assert (await get(f"{url}/health/livez"))[0] == 200
        status, body, _ = await get(f"{url}/health/readyz")
        assert status == 503
        assert '"failures": {"backend_serves": "no backend serves"}' in body
        warnings = {"backend_serves": "only one is left"}
        source.readiness = Readiness(conditions={"backend_serves": ""}, warnings=warnings)
        status, body, _ = await get(f"{url}/health/readyz?verbose")
        assert (status, '"backend_serves": "only one is left"' in body) == (200, True)


async def test_the_port_for_probes_has_nothing_else() -> None:
    port = free_port()
    async with serve(Source(), health_listen_port=port):
        assert (await get(f"http://127.0.0.1:{port}/health/readyz"))[0] == 200
        for path in ("/metrics", "/", "/status.json"):
            assert (await get(f"http://127.0.0.1:{port}{path}"))[0] == 404


async def test_a_port_that_is_taken_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(errors.Io, match=f"127.0.0.1:{port} for HTTP .*`health.listen_port`"):
            async with serve(Source(), health_listen_port=port):
                pass


async def test_metrics_and_status_in_each_form() -> None:
    source = Source()
    source.route(backend("primary-1"), backend("replica-1", lag=0.3))
    async with serve(source) as url:
        _, body, headers = await get(f"{url}/metrics")
        assert "metastore_proxy_build_info" in body
        assert headers["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
        assert headers["Content-Encoding"] == "deflate" or "gzip" in headers["Content-Encoding"]
        _, body, headers = await get(f"{url}/status.json")
        assert '"summary":"reads go to replica-1; writes go to primary-1"' in body
        assert headers["Cache-Control"] == "no-store"
        _, body, _ = await get(f"{url}/status.txt")
        assert "Reads go to replica-1; writes go to primary-1." in body
        _, body, headers = await get(f"{url}/")
        assert "Reads go to replica-1" in body.partition("<noscript>")[2]
        assert headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'sha")


async def test_the_rest_port_takes_up_new_certificates(tmp_path: Path) -> None:
    tls = TlsFiles(tls_settings(Authority(tmp_path).issue("node"), tmp_path / "ca.pem"), "rest.tls")
    tls.load()

    def trusting(*, has_certificate: bool = True) -> ssl.SSLContext:
        context = ssl.create_default_context(cafile=tls.settings.ca_path)
        if has_certificate:
            context.load_cert_chain(tls.settings.cert_path, tls.settings.key_path)
        return context

    async def passes(context: ssl.SSLContext) -> bool:
        try:
            return (await get(f"{url}/health/livez", ssl=context))[0] == 200
        except aiohttp.ClientError:
            return False

    async with serve(Source(), tls) as url:
        old = trusting()
        assert await passes(old)
        assert not await passes(trusting(has_certificate=False))
        Authority(tmp_path).issue("node")
        assert await tls.reload()
        assert await passes(trusting())
        assert not await passes(old)
        # Who trusts the new authority still has to present a certificate of it.
        old.load_verify_locations(tls.settings.ca_path)
        assert not await passes(old)


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (bytes.fromhex("16030100a5010000a10303") + b"x" * 160, "it is TLS, and this port speaks"),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "it is HTTP/2, and this port speaks HTTP/1.1"),
        (b"GET / HTTP/1.1\r\nAuthorization Bearer t0ken\r\n\r\n", "it is not HTTP/1.1"),
    ],
    ids=["TLS", "HTTP/2", "bad header"],
)
async def test_what_is_not_http_is_one_line_without_what_was_sent(
    sent: bytes, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with serve(Source()) as url:
        reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]))
        writer.write(sent)
        assert b" 400 " in await asyncio.wait_for(reader.read(), 10)
        writer.close()
        await writer.wait_closed()
    (record,) = (one for one in caplog.records if one.name.startswith("proxy.status.http"))
    assert (record.levelname, record.exc_info) == ("WARNING", None)
    assert record.getMessage().startswith(f"HTTP request refused: {reason}")
    assert "t0ken" not in caplog.text


@pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium")
async def test_a_browser_shows_the_page(tmp_path: Path) -> None:
    source = Source(max_lag=10.0)
    source.route(
        backend("primary-1"),
        backend("replica-1", lag=0.3),
        backend("<b>replica-2</b>", "down", problem="connection refused"),
    )
    source.show(member("replica-1", Role.READ_REPLICA))
    source.record(30)
    options = ("--headless", "--no-sandbox", "--disable-gpu", "--virtual-time-budget=1500")
    async with serve(source) as url:
        done = await asyncio.to_thread(
            subprocess.run,
            ["chromium", *options, f"--user-data-dir={tmp_path}", "--dump-dom", url],
            capture_output=True,
            text=True,
            timeout=60,
        )
    page = done.stdout
    assert "Reads go to replica-1; writes go to primary-1." in page
    assert "0.3&nbsp;s" in page
    assert "▲ Warning" in page
    assert "&lt;b&gt;replica-2&lt;/b&gt; does not answer (connection refused)" in page
    assert "<b>replica-2</b>" not in page.partition("</noscript>")[2]
    assert 'class="curve"' in page
    assert '<a href="http://10.0.0.1:7280/">replica-1</a>' in page
