"""The container's health check against a node that answers, and where there is none."""

from __future__ import annotations

import asyncio

import pytest

from proxy.healthcheck import main
from proxy.roles import Role
from tests.support.local import local_config, running


async def test_it_prints_what_the_node_says(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    config = local_config("router-1", Role.ROUTER, primary=("127.0.0.1:1",), gossip=False)
    async with running(config, is_ready=False) as node:
        monkeypatch.setenv("QW_REST_LISTEN_PORT", str(node.http.port))
        assert await asyncio.to_thread(main) == 1
        assert "serves" in capsys.readouterr().out
    monkeypatch.setenv("QW_HEALTH_LISTEN_PORT", "1")
    for address, asked in (("::", "127.0.0.1"), ("::1", "[::1]"), ("127.0.0.9", "127.0.0.9")):
        monkeypatch.setenv("QW_LISTEN_ADDRESS", address)
        assert main() == 1
        assert f"no response from http://{asked}:1: " in capsys.readouterr().out
