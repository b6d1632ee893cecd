"""The subcommand `check-config`: the configuration that `run` would use, or why it is refused."""

from __future__ import annotations

import sys
from argparse import Namespace

from proxy.config import config_path, load_config, render
from proxy.tls import TlsFiles


async def run(options: Namespace) -> int:
    """Print all settings; warnings go to standard error."""
    config = load_config(config_path(options.config), services=options.service)
    for warning in config.warnings:
        sys.stderr.write(f"warning: {warning}\n")
    for section, tls in (("grpc.tls", config.grpc.tls), ("rest.tls", config.rest_tls)):
        if tls is not None:
            TlsFiles(tls, section).load()
    sys.stdout.write(render(config))
    return 0
