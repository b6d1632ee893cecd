"""The subcommand `run`: a node until a signal ends it."""

from __future__ import annotations

from argparse import Namespace
from contextlib import nullcontext

from proxy.config import config_path, load_config
from proxy.node.lifecycle import run_node
from proxy.telemetry.logs import configure_logs
from proxy.telemetry.traces import export_spans


async def run(options: Namespace) -> int:
    """Run a node, and export the spans of its calls if the configuration says so."""
    config = load_config(config_path(options.config), services=options.service)
    configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets)
    async with export_spans(config) if config.tracing.enabled else nullcontext():
        return await run_node(config)
