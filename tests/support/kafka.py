"""A single Kafka broker, run from the libraries of a Kafka 4 distribution."""

from __future__ import annotations

import asyncio
import itertools
import os
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from proxy.cli.demo.processes import HOST, ChildProcess, free_port
from tests.support.optional import present
from tests.support.programs import find_program

TIMEOUT_SECONDS: Final = 120
CLUSTER_ID: Final = "bWV0YXN0b3JlLXByb3h5IQ"


def java_command(main_class: str | Path, *arguments: str | Path) -> list[str | Path]:
    """Return the command that runs a class or a source file with Kafka's libraries."""
    home = os.environ.get("KAFKA_HOME") or pytest.skip("set KAFKA_HOME to a Kafka 4 distribution")
    options = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{home}/libs/*"]
    return [find_program("java"), *options, main_class, *arguments]


class Kafka:
    """A client of the broker, which passes commands to `KafkaClient.java`."""

    def __init__(self, address: str, process: Process) -> None:
        self.address = address
        self._process = process
        self._lock = asyncio.Lock()

    async def create_topic(self, topic: str, partitions: int, **settings: str) -> None:
        await self._call("create", topic, partitions, *itertools.chain(*settings.items()))
        # This waits until the broker knows the topic, which Quickwit checks when it adds a source.
        await self.count(topic)

    async def send(self, topic: str, lines: str, partition: int = 0) -> None:
        """Send one message per line, which is also its key."""
        await self._call("send", topic, partition, *lines.splitlines())

    async def transact(self, topic: str, lines: str, *, commits: bool) -> None:
        """Send messages to the first partition in a transaction."""
        await self._call("commit" if commits else "abort", topic, 0, *lines.splitlines())

    async def truncate(self, topic: str) -> None:
        """Delete all messages of the first partition, as retention would."""
        await self._call("truncate", topic, 0)

    async def count(self, topic: str) -> int:
        """Count the messages that remain in the first partition."""
        return await self._call("count", topic, 0)

    async def join_and_leave(self, topic: str, group: str) -> None:
        """Make a consumer group rebalance twice, without committing any offset."""
        await self._call("join", topic, 0, group)

    async def wait_until_idle(self) -> None:
        """Wait for the calls that were canceled to finish."""
        async with self._lock:
            pass

    async def _call(self, *fields: object) -> int:
        # A canceled call must not leave its result for the next one.
        return await asyncio.shield(self._exchange("\t".join(map(str, fields))))

    async def _exchange(self, command: str) -> int:
        async with self._lock:
            present(self._process.stdin).write(f"{command}\n".encode())
            async for line in present(self._process.stdout):
                if line.startswith(b"result "):
                    return int(line.removeprefix(b"result "))
        raise AssertionError(f"the Kafka client exited during {command!r}")


@asynccontextmanager
async def kafka_broker(directory: Path) -> AsyncIterator[Kafka]:
    """Start a broker on loopback, and yield a client, whose calls wait until it is ready."""
    address = f"{HOST}:{free_port()}"
    controller = f"{HOST}:{free_port()}"
    settings = {
        "node.id": 1,
        "process.roles": "broker,controller",
        "listeners": f"PLAINTEXT://{address},CONTROLLER://{controller}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": f"1@{controller}",
        "log.dirs": directory / "kafka",
        "offsets.topic.num.partitions": 1,
        "offsets.topic.replication.factor": 1,
        "group.initial.rebalance.delay.ms": 0,
        "transaction.state.log.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        "log.cleaner.backoff.ms": 500,
    }
    config = directory / "kafka.properties"
    config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    process = ChildProcess("kafka", directory)
    process.launch(
        java_command("kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", config), {}
    )
    assert await process.wait(TIMEOUT_SECONDS) == 0, process.log_tail()
    process.launch(java_command("kafka.Kafka", config), {})
    command = java_command(Path(__file__).with_name("KafkaClient.java"), address)
    client = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    try:
        kafka = Kafka(address, client)
        yield kafka
        await kafka.wait_until_idle()
    finally:
        await process.wait(0)
        if client.returncode is None:
            client.kill()
        await client.communicate()
