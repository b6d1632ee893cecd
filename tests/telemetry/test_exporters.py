"""Both span exporters use the configured certificates and headers, and log no token."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest
from aiohttp import web

from proxy.config import NodeConfig, load_config
from proxy.config.model import TracingSettings
from proxy.errors import Code
from proxy.redaction import redact
from proxy.roles import Role
from proxy.status.http import listen
from proxy.telemetry import traces
from proxy.telemetry.calls import CallRecord
from proxy.tls import TlsFiles
from tests.support.certificates import CertificateAuthority, tls_settings

TRACE_SERVICE = "opentelemetry.proto.collector.trace.v1.TraceService"
# The exporters rewrite these before they log them.
UNUSUAL_ENDPOINTS = (
    "http://127.0.0.1:1//hunter2-x/",
    "http://127.0.0.1:1?key=a%2bb|hunter2-x%7e",
    "http://127.0.0.1:1/hunter2-x?key=hunter2#hunter2-y",
    "http://127.0.0.1:1/?t=%2bhunter2%2f",
    "http://127.0.0.1:1/?token=hunter2&password=x",
    "127.0.0.1:1/hunter2-x",
)


@pytest.fixture
def tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> TlsFiles:
    """Configure the exporters, and return the files of a collector that requires mutual TLS."""
    authority = CertificateAuthority(tmp_path)
    client = authority.issue("node")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CERTIFICATE", str(authority.ca))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", str(client.cert))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CLIENT_KEY", str(client.key))
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_HEADERS", "x-api-key=secret")
    # These would take precedence.
    monkeypatch.delenv("REQUESTS_CA_BUNDLE", raising=False)
    monkeypatch.delenv("CURL_CA_BUNDLE", raising=False)
    files = TlsFiles(tls_settings(authority.issue("collector"), authority.ca), "collector")
    files.load()
    return files


async def export_span(protocol: str, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"https://127.0.0.1:{port}")
    config = NodeConfig(Role.ROUTER, tracing=TracingSettings(protocol=protocol))
    async with traces.export_spans(config, timeout=15):
        traces.end_span(traces.start_server_span(CallRecord("ListSplits")), Code.OK)


async def test_http_exporter(tls: TlsFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    keys: list[str | None] = []

    async def collect(request: web.Request) -> web.Response:
        await request.read()
        keys.append(request.headers.get("x-api-key"))
        return web.Response()

    routes = [web.post("/v1/traces", collect)]
    async with listen("127.0.0.1", 0, "", routes, tls.ssl_context()) as port:
        await export_span("http/protobuf", port, monkeypatch)
    assert keys == ["secret"]


async def test_grpc_exporter(tls: TlsFiles, monkeypatch: pytest.MonkeyPatch) -> None:
    keys: list[str | bytes | None] = []

    async def collect(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
        keys.append(dict(context.invocation_metadata() or ()).get("x-api-key"))
        return b""

    service = grpc.method_handlers_generic_handler(
        TRACE_SERVICE, {"Export": grpc.unary_unary_rpc_method_handler(collect)}
    )
    server = grpc.aio.server(handlers=[service])
    port = server.add_secure_port("127.0.0.1:0", tls.server_credentials())
    await server.start()
    try:
        await export_span("grpc", port, monkeypatch)
    finally:
        await server.stop(None)
    assert keys == ["secret"]


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
@pytest.mark.parametrize("prefix", ["OTEL_EXPORTER_OTLP", "OTEL_EXPORTER_OTLP_TRACES"])
@pytest.mark.parametrize(
    "endpoint",
    [
        "http://127.0.0.1:1/receiver/hunter2==?tenant=a&token=hunter2",
        *(pytest.param(endpoint, marks=pytest.mark.slow) for endpoint in UNUSUAL_ENDPOINTS),
    ],
)
async def test_token_in_the_endpoint_is_redacted_while_the_collector_is_down(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    protocol: str,
    prefix: str,
    endpoint: str,
) -> None:
    environ = {
        "QW_ENABLE_OPENTELEMETRY_OTLP_EXPORTER": "true",
        "OTEL_EXPORTER_OTLP_PROTOCOL": protocol,
        # Enough for one retry.
        "OTEL_EXPORTER_OTLP_TIMEOUT": "1.5",
        f"{prefix}_ENDPOINT": endpoint,
    }
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    config = load_config(None, environ=environ, is_node=False)
    async with traces.export_spans(config, timeout=15):
        traces.end_span(traces.start_server_span(CallRecord("ListSplits")), Code.OK)
    logs = redact(caplog.text, config.secrets)
    assert "127.0.0.1" in logs
    assert "hunter2" not in logs
