"""The `heartbeat` command."""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from contextlib import closing, suppress

from proxy import errors
from proxy.config import ConfigError, config_path, load_config
from proxy.postgres import Database
from proxy.postgres.heartbeat import HeartbeatWriter
from proxy.replication.publisher import HeartbeatPublisher
from proxy.telemetry.logs import configure_logs

log = logging.getLogger(__name__)


async def write_heartbeats(config_file: str | None) -> int:
    """Write the heartbeat to `metastore_uri` until SIGTERM or SIGINT, retrying after failures."""
    config = load_config(config_path(config_file), services=["metastore"])
    interval = config.proxy.heartbeat_interval
    if interval is None:
        raise ConfigError("`proxy.heartbeat_interval` disables the heartbeat: set it to `1s`")
    configure_logs(config.proxy.log_format, config.proxy.log_level, config.secrets)
    database = Database(config.database_uri, config.pool, read_only=False, needs_primary=True)
    writer = HeartbeatWriter(config.node_id, cluster_id="", generation=time.time_ns())
    with closing(HeartbeatPublisher(database, writer, interval=interval)) as publisher:
        task = asyncio.create_task(_beat_periodically(database, publisher, interval))
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
        with suppress(asyncio.CancelledError):
            await task
    return 0


async def _beat_periodically(
    database: Database, publisher: HeartbeatPublisher, interval: float
) -> None:
    logged_message = None
    while True:
        level = logging.INFO
        fields = {}
        try:
            if len(database.uri.hosts) > 1:
                # An old primary may keep accepting writes after a promotion. If new logins fail,
                # the open connection may still work.
                with suppress(errors.Connection):
                    await database.connector.check_login(reselect=True)
            other = await publisher.beat()
        except errors.MetastoreError as error:
            level = logging.WARNING
            message = "heartbeat write failed"
            fields = {"reason": str(error)}
        else:
            message = "writing the heartbeat"
            if other is not None:
                message = "standing by while another process writes the heartbeat"
                fields = {"writer": other.writer.node_id}
        if (message, fields) != logged_message:
            logged_message = (message, fields)
            log.log(level, message, extra=fields)
        await asyncio.sleep(interval)
