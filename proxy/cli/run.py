"""The `run` command."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

from proxy.config import config_path, load_config
from proxy.node.lifecycle import run_node
from proxy.telemetry.log_queue import LogQueue
from proxy.telemetry.logs import configure_logs
from proxy.telemetry.traces import export_spans


async def serve(config_file: str | None, services: Sequence[str]) -> int:
    """Set up logging and tracing, then run a node until it receives a shutdown signal."""
    config = load_config(config_path(config_file), services=services)
    with LogQueue() as logs:
        configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets, logs)
        async with export_spans(config) if config.tracing.enabled else nullcontext():
            exit_status = await run_node(config)
    # The exit status is the only remaining way to report the loss.
    return 1 if logs.has_unreported_audit_lines else exit_status
