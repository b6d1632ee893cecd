"""Tests for the container health check."""

from __future__ import annotations

import asyncio

import pytest

from proxy.healthcheck import main
from proxy.roles import Role
from tests.support.local import local_config, running


async def test_unready_or_unreachable_node_fails_with_the_reason(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config = local_config("router-1", Role.ROUTER, primary=("127.0.0.1:1",), gossip=False)
    async with running(config, is_ready=False) as node:
        monkeypatch.setenv("QW_REST_LISTEN_PORT", str(node.http.port))
        assert await asyncio.to_thread(main) == 1
        assert "no backend is serving" in capsys.readouterr().out
    monkeypatch.setenv("QW_HEALTH_LISTEN_PORT", "1")
    for address, expected_host in (
        ("::", "127.0.0.1"),
        ("::1", "[::1]"),
        ("127.0.0.9", "127.0.0.9"),
    ):
        monkeypatch.setenv("QW_LISTEN_ADDRESS", address)
        assert main() == 1
        assert f"no response from http://{expected_host}:1: " in capsys.readouterr().out
