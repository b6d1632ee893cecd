"""Every block of code in the documentation does what it says."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from proxy.config import load_config
from tests.docs.machine import Machine, reader_machine
from tests.docs.pages import PAGES, Block, blocks

BLOCKS = [block for page in PAGES for block in blocks(page)]
RUN = [block for block in BLOCKS if block.language in ("sh", "python") and not block.needs]
CONFIGURATIONS = [block for block in BLOCKS if block.language == "yaml" and not block.needs]


@pytest.fixture(scope="module")
async def machine() -> AsyncIterator[Machine]:
    """The machine with all nodes that the documentation starts, and an index."""
    async with reader_machine() as machine:
        for block in RUN:
            if "metastore-proxy run" in block.text:
                await machine.run(block)
        await machine.wait_until_all_is_well()
        await machine.fill()
        yield machine


@pytest.mark.parametrize("block", RUN, ids=str)
async def test_commands_and_programs_run_as_printed(machine: Machine, block: Block) -> None:
    await machine.run(block)


@pytest.mark.parametrize("block", CONFIGURATIONS, ids=str)
def test_configurations_have_known_keys_and_values(block: Block, tmp_path: Path) -> None:
    file = tmp_path / "node.yaml"
    file.write_text(f'version: "0.8"\n{block.text}')
    load_config(file, environ={}, services=["metastore"], is_node=False)
