"""The `check-config` command."""

from __future__ import annotations

from collections.abc import Sequence

import click

from proxy.config import config_path, load_config, render
from proxy.tls import TlsFiles


def print_config(config_file: str | None, services: Sequence[str]) -> None:
    """Validate the configuration and its TLS files, then print the effective settings."""
    config = load_config(config_path(config_file), services=services)
    for warning in config.warnings:
        click.echo(f"warning: {warning}", err=True)
    for section, tls in (("grpc.tls", config.grpc.tls), ("rest.tls", config.rest_tls)):
        if tls is not None:
            TlsFiles(tls, section).load()
    click.echo(render(config), nl=False)
