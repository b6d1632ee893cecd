"""A single Kafka broker, run from the libraries of a Kafka 4 distribution."""

from __future__ import annotations

import asyncio
import os
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from proxy.cli.demo.processes import HOST, ChildProcess, free_port
from tests.support.programs import find_program

TIMEOUT_SECONDS: Final = 120
CLUSTER_ID: Final = "bWV0YXN0b3JlLXByb3h5IQ"


def _java(main_class: str, *arguments: str | Path) -> list[str | Path]:
    home = os.environ.get("KAFKA_HOME") or pytest.skip("set KAFKA_HOME to a Kafka 4 distribution")
    options = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{home}/libs/*"]
    return [find_program("java"), *options, main_class, *arguments]


@asynccontextmanager
async def kafka_broker(directory: Path) -> AsyncIterator[str]:
    """Start a broker on loopback, and yield its address. Clients wait until it is ready."""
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
    }
    config = directory / "kafka.properties"
    config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    process = ChildProcess("kafka", directory)
    process.launch(_java("kafka.tools.StorageTool", "format", "-t", CLUSTER_ID, "-c", config), {})
    assert await process.wait(TIMEOUT_SECONDS) == 0, process.log_tail()
    process.launch(_java("kafka.Kafka", config), {})
    try:
        yield address
    finally:
        await process.wait(0)


@asynccontextmanager
async def kafka_producer(
    address: str, topic: str
) -> AsyncIterator[Callable[[str], Awaitable[None]]]:
    """Create a topic, and yield a function that sends one message per line to it."""
    arguments = ["--bootstrap-server", address, "--topic", topic]
    command = _java("org.apache.kafka.tools.TopicCommand", "--create", *arguments)
    process = await asyncio.create_subprocess_exec(*command)
    assert await process.wait() == 0
    command = _java("org.apache.kafka.tools.ConsoleProducer", *arguments)
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE)

    async def send(lines: str) -> None:
        process.stdin.write(f"{lines}\n".encode())
        await process.stdin.drain()

    try:
        yield send
    finally:
        process.stdin.close()
        process.kill()
        await process.wait()
