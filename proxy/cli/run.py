"""The `run` command."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

from proxy.config import config_path, load_config
from proxy.node.lifecycle import run_node
from proxy.telemetry.logs import configure_logs
from proxy.telemetry.traces import export_spans


async def serve(config_file: str | None, services: Sequence[str]) -> int:
    """Set up logging and tracing, then run a node until it receives a shutdown signal."""
    config = load_config(config_path(config_file), services=services)
    configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets)
    async with export_spans(config) if config.tracing.enabled else nullcontext():
        return await run_node(config)
