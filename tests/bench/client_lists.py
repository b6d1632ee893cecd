"""The routing client's memory and time for a very large list, next to the previous release."""

from __future__ import annotations

import asyncio
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from proxy.roles import Role
from tests.bench import application, corpus
from tests.bench.environment import Environment
from tests.bench.measurement import peak_memory_mib
from tests.bench.report import Report
from tests.bench.sizes import IS_SMOKE_RUN
from tests.support.optional import present
from tests.upgrade.releases import CURRENT, PREVIOUS_VERSION, Release, install


@dataclass(frozen=True)
class Application:
    """A process that runs `tests.bench.application`."""

    process: Process

    async def time(self, command: str) -> float:
        """Run a command on the large index, and return its seconds."""
        present(self.process.stdin).write(f"{command} {corpus.LARGE_INDEX}\n".encode())
        return float(await present(self.process.stdout).readline())


@asynccontextmanager
async def open_application(release: Release, *seeds: str) -> AsyncIterator[Application]:
    """Yield an application that has made its first read."""
    command: list[str | Path] = [release.python, "-I", application.__file__, *seeds]
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    try:
        await Application(process).time("read")
        yield Application(process)
    finally:
        present(process.stdin).close()
        await process.wait()


async def run(environment: Environment, report: Report) -> None:
    """List every split of the largest index, quickly with both releases and then slowly."""
    splits = environment.settings.splits
    # CI may have no Git history to install a release from.
    baseline = CURRENT if IS_SMOKE_RUN else install(PREVIOUS_VERSION)
    async with environment.deploy(splits) as deployment:
        node = await deployment.start_node(Role.METASTORE)
        async with (
            open_application(CURRENT, node.address) as current,
            open_application(baseline, node.address) as previous,
        ):
            for name, command in (("the first", "first-split"), ("the last", "list-quickly")):
                times = [await reader.time(command) for reader in (current, previous) * 2]
                label = f"Time to {name} of {splits:,} splits, vs. {PREVIOUS_VERSION}"
                report.add_ratio(label, min(times[0::2]), min(times[1::2]), "s")
            await current.time("list-slowly")
            memory = peak_memory_mib(current.process.pid)
            report.add("Peak client memory, with fast and slow loops", memory, "MiB", limit=200)
