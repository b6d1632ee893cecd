"""Certificates that libpq and curl accept must work on every Python version."""

from __future__ import annotations

import asyncio
import ssl
from pathlib import Path
from typing import Any

import pytest

from proxy.addresses import parse_target
from proxy.cli.http_status import fetch_http_status
from proxy.config import NodeConfig, parse_postgres_uri
from proxy.postgres.parameters import connect_arguments
from proxy.roles import Role
from proxy.tls import TlsFiles
from tests.status.support import ScriptedNode
from tests.status.test_http import get
from tests.support.certificates import CertificateAuthority, tls_settings


@pytest.fixture(autouse=True)
def strict_default_context(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give older versions the default context of Python 3.13."""
    create_default_context = ssl.create_default_context

    def create_strict_context(*args: Any, **options: Any) -> ssl.SSLContext:
        context = create_default_context(*args, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict_context)


@pytest.fixture
def tls(tmp_path: Path) -> TlsFiles:
    authority = CertificateAuthority(tmp_path, has_key_usage=False)
    files = TlsFiles(tls_settings(authority.issue("node"), authority.ca), "rest.tls")
    files.load()
    return files


async def test_status_command_and_node_accept_a_ca_without_key_usage(tls: TlsFiles) -> None:
    config = NodeConfig(Role.ROUTER, rest_tls=tls.settings)
    async with ScriptedNode().serve(tls) as url:
        target = parse_target(url.removeprefix("https://"))
        status = await asyncio.to_thread(fetch_http_status, target, config)
    assert status.node_id == "local"


async def test_database_context_accepts_a_system_ca_without_key_usage(
    tls: TlsFiles, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = tls.settings
    monkeypatch.setenv("SSL_CERT_FILE", settings.ca_path)
    options = f"sslrootcert=system&sslcert={settings.cert_path}&sslkey={settings.key_path}"
    uri = parse_postgres_uri(f"postgresql://primary/quickwit?sslmode=verify-full&{options}")
    async with ScriptedNode().serve(tls) as url:
        assert (await get(url, ssl=connect_arguments(uri)["ssl"])).status == 200
