"""Follows the guide for hosts, its checklist, the runbook and a recovery, as they are written.

Only host names, ports and system directories are replaced. pip and useradd are not run, and a
script stands in for systemctl.
"""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import replace

import pytest

from tests.deploy.systemd import HEARTBEAT_UNIT, UNIT, Host, header_blocks
from tests.docs.machine import documentation_sandbox
from tests.docs.pages import ROOT, blocks
from tests.quickwit.guide import FLUSH_AFTER_SECONDS, TIMEOUT_SECONDS, start
from tests.quickwit.workload import INDEX_CONFIG, INDEX_ID, search_numbers
from tests.support.cluster import DATABASE, Cluster
from tests.support.waiting import until

RUNBOOK = "config/prometheus/RUNBOOK.md"
# After a merge, the restore would need --allow-duplicates.
SETTINGS = {"indexing_settings": {"commit_timeout_secs": 1, "merge_policy": {"type": "no_merge"}}}


def block_with(page, text):
    (block,) = (block for block in blocks(ROOT / page) if text in block.text)
    return block


class User:
    """Someone with a Quickwit cluster of three nodes, and a root shell on one host."""

    def __init__(self, machine, launcher, directory):
        self.machine = machine
        self.launcher = launcher
        self.cluster = Cluster(machine.pair, directory)
        self.cluster.cluster_id = "my-cluster"
        self.sent = 0

    async def start_quickwit(self):
        uri = self.machine.localize("postgresql://quickwit:secret@primary:5432/quickwit")
        self.metastore = await self.launcher.start(self.cluster, "metastore", metastore_uri=uri)
        self.seed = self.metastore.rest_url.removeprefix("http://")
        self.control_plane = await self.start_node("control_plane", "janitor")
        self.indexer = await self.start_node("indexer")
        await self.indexer.request("POST", "/api/v1/indexes", json=INDEX_CONFIG | SETTINGS)
        await self.ingest()

    async def start_node(self, *services, **config):
        return await self.launcher.start(self.cluster, *services, peer_seeds=[self.seed], **config)

    async def ingest(self):
        document = json.dumps({"number": self.sent, "timestamp": 1_700_000_000 + self.sent})
        await self.indexer.request("POST", f"/api/v1/{INDEX_ID}/ingest?commit=force", data=document)
        self.sent += 1

    async def wait_until_searchable(self, searcher):
        async def has_each_once():
            return await search_numbers(searcher) == dict.fromkeys(range(self.sent), 1)

        await until(has_each_once, searcher.log_tail, timeout=TIMEOUT_SECONDS)

    def fill_in(self, text):
        """Replace the placeholders for Quickwit's addresses, which no other mapping may change."""
        text = text.replace("quickwit-host:7280", self.seed)
        return text.replace("localhost:7280", self.indexer.rest_url.removeprefix("http://"))

    async def run_in_checkout(self, page, text):
        block = block_with(page, text)
        return await self.machine.run(replace(block, text=self.fill_in(block.text)))


@pytest.fixture
async def user(quickwit, tmp_path):
    async with documentation_sandbox() as machine:
        user = User(machine, quickwit, tmp_path)
        await user.start_quickwit()
        yield user


@pytest.fixture
def host(user, tmp_path):
    machine = user.machine
    with Host(
        tmp_path / "host", localize=lambda text: machine.localize(user.fill_in(text))
    ) as host:
        for program in ("psql", "pg_dump"):
            host.path(f"/usr/local/bin/{program}").symlink_to(machine.pair.binaries / program)
        yield host


async def run(host, script):
    """Run commands as root, and return their output."""
    result = await asyncio.to_thread(host.run, f"exec 2>&1; HOME=$PWD\n{script}")
    assert result.returncode == 0, result.stdout
    return result.stdout


async def wait_for_status(host, text):
    """Repeat the runbook's first command until it prints a text."""
    command = blocks(ROOT / RUNBOOK)[0].text
    output = ""

    async def prints_text():
        nonlocal output
        output = (await asyncio.to_thread(host.run, command)).stdout
        return text in " ".join(output.split())

    await until(prints_text, lambda: output, timeout=90)
    return output


async def install(user, host):
    page = "docs/deploy.md"
    assert "deferred migrations: applied" in await user.run_in_checkout(page, " migrate")
    await user.run_in_checkout(page, "metastore_read_replica.yaml")
    await user.run_in_checkout(page, "metastore_router.yaml")
    await wait_for_status(host, "router ready")
    assert "BLOCKED" not in await user.run_in_checkout(page, "/dev/tcp")
    searcher = await user.start_node("searcher", searcher={"use_metastore_read_replica": True})
    await user.wait_until_searchable(searcher)
    await wait_for_status(host, "Searches are served by 1 replica node")
    return searcher


async def follow_checklist(user, host):
    user.machine.kill_nodes()
    _, replica, router, _ = header_blocks(UNIT)
    await run(host, replica + router)
    await wait_for_status(host, "No problems detected")

    output = await user.run_in_checkout("docs/postgresql.md", "-f config/postgres/roles.sql")
    assert "The users have access" in output
    await run(host, "sed -i s,//quickwit:,//quickwit_ro:, /etc/metastore-proxy/replica.env")
    await run(host, "systemctl restart metastore-proxy@replica")
    output = await wait_for_status(host, "cache_file_unused")
    (pattern,) = re.findall(r" (/\S+\.\*)", output)
    await run(host, f"rm {pattern}")

    await run(host, *header_blocks(HEARTBEAT_UNIT))
    await until(lambda: "writing the heartbeat" in host.journal(), host.journal, timeout=60)
    await wait_for_status(host, "No problems detected")


async def recover(user, host):
    def script(text):
        return block_with("docs/recovery.md", text).text

    async def run_among_exports(text):
        return await run(host, f"cd ~/exports-*\n{script(text)}")

    await asyncio.sleep(FLUSH_AFTER_SECONDS)
    await user.ingest()
    await user.control_plane.kill()
    await user.indexer.kill()

    assert "Exporting" in await run(host, script("mktemp"))
    assert "last synced" in await run_among_exports("cache compare")
    await run(host, "cd ~/exports-* && mv *.sqlite backup.sqlite")
    await wait_for_status(host, "Searches are served by 1 replica node")
    await run_among_exports("> newer.sqlite")
    assert "The file is intact" in await run_among_exports("env -u")

    await run_among_exports("TRUNCATE")
    await wait_for_status(host, "cache_waiting")
    output = await run(
        host, "cd ~/exports-*\n" + script("\nmetastore-proxy restore") + script("--yes")
    )
    assert "Nothing was changed" in output
    assert "Restored 1 of 1 indexes" in output
    await wait_for_status(host, "No problems detected")
    await start(user.control_plane, user.indexer)

    async def accepts_documents():
        return f"{INDEX_ID} 200" in await run(host, script("-d probe"))

    await until(accepts_documents, user.indexer.log_tail, timeout=TIMEOUT_SECONDS)


async def test_installation_checklist_runbook_and_recovery(user, host):
    searcher = await install(user, host)
    await follow_checklist(user, host)
    await user.ingest()
    await user.wait_until_searchable(searcher)

    await user.machine.pair.primary.execute("TRUNCATE splits", database=DATABASE)
    await wait_for_status(host, "cache_waiting")
    await user.ingest()
    status = await wait_for_status(host, "lost documents")
    assert re.search(rf"^ +{INDEX_ID} +2 ", status, re.MULTILINE)
    assert "cache_saved" in status

    await recover(user, host)
    await user.ingest()
    await user.wait_until_searchable(searcher)
