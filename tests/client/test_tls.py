"""Encrypted connections, and files that change under them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from proxy import errors
from proxy.client import ClientOptions, MetastoreClient, discovery
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.routing.backends import BackendRole, DiscoveredBackend
from proxy.tls import TlsError, TlsFiles
from tests.client.fake_node import FakeNode, hang
from tests.client.test_discovery import Members, Names
from tests.support.certificates import Authority, tls_settings
from tests.support.waiting import until

REQUEST = pb.IndexMetadataRequest(index_id="hdfs-logs")
NAME = "metastore.test"


class Files:
    """The files of a node that also acts as a client."""

    def __init__(self, directory: Path, name: str = "ours") -> None:
        self.authority = Authority(directory, name)
        self.issued = self.authority.issue(f"node-{name}", NAME)
        self.settings = tls_settings(self.issued, self.authority.ca, name=NAME)

    def load(self) -> TlsFiles:
        files = TlsFiles(self.settings, "grpc.tls")
        files.load()
        return files


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


@pytest.fixture
async def node(files: Files) -> AsyncIterator[FakeNode]:
    """A node that answers with the certificate that its client shows."""

    async def answer(_name: str, _request: bytes, context: Any) -> bytes:
        (certificate,) = context.auth_context()["x509_pem_cert"]
        text = certificate.decode()
        return pb.IndexMetadataResponse(index_metadata_serialized_json=text).SerializeToString()

    async with FakeNode("p", tls=files.load()) as made:
        made.unary = answer
        yield made


async def shown(client: MetastoreClient) -> str:
    """Return the certificate that a client shows."""
    return (await client.rpc.index_metadata(REQUEST)).message.index_metadata_serialized_json


async def test_client_and_node_know_each_other(files: Files, node: FakeNode) -> None:
    async with MetastoreClient(node.address, tls=files.settings) as client:
        assert await shown(client) == files.issued.cert.read_text()


async def test_a_name_that_led_to_a_member_is_expected_in_its_certificate(
    files: Files, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "resolve", Names("127.0.0.1").resolve)
    tls = TlsFiles(replace(files.settings, expected_name=None), "tls")
    source = Members({node.address: DiscoveredBackend(BackendRole.PRIMARY)})
    async with MetastoreClient(
        primaries=[f"dns:///{NAME}:{node.port}"], backend_source=source, tls=tls
    ) as client:
        await client.rpc.index_metadata(REQUEST)


async def test_what_is_wrong_with_files_is_told(tmp_path: Path, node: FakeNode) -> None:
    stranger = Files(tmp_path, "theirs")
    options = ClientOptions(connect_timeout=0.1, settle_timeout=5.0)
    async with MetastoreClient(
        primaries=[node.address], tls=stranger.load(), options=options
    ) as client:
        with pytest.raises(errors.Unavailable, match=r"(?i)certificate"):
            await client.rpc.index_metadata(REQUEST)
    stranger.authority.ca.unlink()
    client = MetastoreClient(primaries=["127.0.0.1:1"], tls=TlsFiles(stranger.settings, "tls"))
    with pytest.raises(TlsError, match=r"tls\.ca_path"):
        await client.open()
    assert not [task for task in asyncio.all_tasks() if "metastore-client" in task.get_name()]


async def test_new_files_are_taken_up_without_a_failed_call_unless_the_node_refuses_them(
    tmp_path: Path, files: Files, node: FakeNode, caplog: pytest.LogCaptureFixture
) -> None:
    tls = files.load()
    async with MetastoreClient(primaries=[node.address], tls=tls) as client:
        first = await shown(client)
        files.authority.issue("node-ours", NAME)
        await tls.reload()

        async def has_new_certificate() -> bool:
            return await shown(client) != first

        await until(has_new_certificate)
        second, theirs = await shown(client), Files(tmp_path, "theirs").issued
        files.issued.cert.write_bytes(theirs.cert.read_bytes())
        files.issued.key.write_bytes(theirs.key.read_bytes())
        await tls.reload()
        async with asyncio.timeout(20):
            while "the old connection stays in use" not in caplog.text:
                assert await shown(client) == second
        assert await shown(client) == second


async def test_closing_during_the_change_to_new_files_leaves_no_task(
    files: Files, node: FakeNode
) -> None:
    def connections() -> int:
        name = f"metastore-client {node.address}"
        return sum(task.get_name() == name for task in asyncio.all_tasks())

    tls = files.load()
    async with MetastoreClient(primaries=[node.address], tls=tls, on_change=lambda: None):
        node.position = hang
        files.authority.issue("node-ours", NAME)
        await tls.reload()
        await until(lambda: connections() == 2)
    assert connections() == 0
