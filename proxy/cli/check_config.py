"""The `check-config` command."""

from __future__ import annotations

import socket
from collections.abc import Sequence

from proxy import errors
from proxy.cli.terminal import print_lines
from proxy.config import ConfigError, NodeConfig, config_path, load_config, render
from proxy.gossip.advertised_address import find_advertise_address, resolve_setting
from proxy.telemetry.traces import export_spans
from proxy.tls import TlsFiles, TlsServer


async def print_config(config_file: str | None, services: Sequence[str]) -> int:
    """Check what `run` checks at startup, then print the effective settings.

    The ports and `data_dir` are left alone, because a node may be using them.
    """
    config = load_config(config_path(config_file), services=services)
    for warning in config.warnings:
        print_lines(f"warning: {warning}", err=True)
    if config.grpc.tls is not None:
        TlsFiles(config.grpc.tls, "grpc.tls", TlsServer.GRPC).load()
    if config.rest_tls is not None:
        TlsFiles(config.rest_tls, "rest.tls", TlsServer.HTTP).load()
    if config.tracing.enabled:
        # Without any spans, the exporter sends nothing.
        async with export_spans(config):
            pass
    await _check_addresses(config)
    print_lines(*render(config).removesuffix("\n").split("\n"))
    return 0


async def _check_addresses(config: NodeConfig) -> None:
    host = config.listen_address
    try:
        listen = await resolve_setting("listen_address", host)
        await find_advertise_address(config.advertise_address, listen, config.peer_seeds)
    except errors.Io as error:
        raise ConfigError(error.message) from error
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        socket.create_server((str(listen), 0), family=family).close()
    except OSError as error:
        raise ConfigError(f"`listen_address` {host} does not belong to this host") from error
