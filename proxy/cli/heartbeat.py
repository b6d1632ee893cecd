"""The `heartbeat` command."""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from contextlib import AsyncExitStack, closing, suppress

from aiohttp import web

from proxy import errors
from proxy.config import ConfigError, NodeConfig, config_path, load_config
from proxy.postgres import Database
from proxy.postgres.heartbeat import HeartbeatWriter
from proxy.problems import Problem, ProblemCode
from proxy.replication.publisher import HeartbeatPublisher
from proxy.status.http import handle_livez, listen, readiness_response
from proxy.telemetry.log_queue import LogQueue
from proxy.telemetry.logs import configure_logs

log = logging.getLogger(__name__)


async def write_heartbeats(config_file: str | None) -> int:
    """Write the heartbeat to `metastore_uri` until SIGTERM or SIGINT, retrying after failures."""
    config = load_config(config_path(config_file), services=["metastore"])
    interval = config.proxy.heartbeat_interval
    if interval is None:
        raise ConfigError("`proxy.heartbeat_interval` disables the heartbeat: set it to `1s`")
    with LogQueue() as logs:
        configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets, logs)
        for warning in config.warnings:
            log.warning(warning)
        task = asyncio.create_task(_HeartbeatProcess(config, interval).run())
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with suppress(asyncio.CancelledError):
            await task
    return 0


class _HeartbeatProcess:
    """Ready while it writes the heartbeat, or shows that it could, so that a rollout can wait."""

    def __init__(self, config: NodeConfig, interval: float) -> None:
        self._config = config
        self._interval = interval
        self._database = Database(
            config.database_uri, config.pool, read_only=False, needs_primary=True
        )
        writer = HeartbeatWriter(config.node_id, cluster_id="", generation=time.time_ns())
        self._publisher = HeartbeatPublisher(self._database, writer, interval=interval)
        self._problems = [Problem(ProblemCode.STARTING, "connecting to the database")]

    async def run(self) -> None:
        config = self._config
        async with AsyncExitStack() as stack:
            stack.enter_context(closing(self._publisher))
            if (port := config.health_listen_port) is not None:
                routes = [
                    web.get("/health/livez", handle_livez),
                    web.get("/health/readyz", self._handle_readyz),
                ]
                await stack.enter_async_context(
                    listen(config.listen_address, port, "health.listen_port", routes)
                )
            async with asyncio.TaskGroup() as tasks:
                # A failed login is not a problem as long as the open connection still works.
                tasks.create_task(self._database.connector.follow_uri(lambda _error: None))
                await self._beat_periodically()

    async def _handle_readyz(self, request: web.Request) -> web.Response:
        problems = self._problems
        return readiness_response(request, problems, self._config, is_ready=not problems)

    async def _beat_periodically(self) -> None:
        logged_writer = None
        while True:
            try:
                other = await self._publisher.beat()
                if other is not None:
                    await self._publisher.check_write_access()
            except errors.MetastoreError as error:
                log.warning("heartbeat write failed", extra={"reason": str(error)})
                self._problems = [Problem(ProblemCode.HEARTBEAT_FAILED, str(error))]
            else:
                writer = None if other is None else other.writer.node_id
                if self._problems or writer != logged_writer:
                    _log_writer(writer)
                logged_writer = writer
                self._problems = []
            await asyncio.sleep(self._interval)


def _log_writer(other_node_id: str | None) -> None:
    if other_node_id is None:
        log.info("writing the heartbeat")
    else:
        log.info(
            "standing by while another process writes the heartbeat",
            extra={"writer": other_node_id},
        )
