"""Encrypted connections between nodes, which ask for certificates, and to PostgreSQL."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import aiohttp
import grpc
import pytest

from proxy import errors
from proxy.client import MetastoreClient, Response
from proxy.proto.quickwit import metastore_pb2 as pb
from proxy.roles import Role
from proxy.tls import TlsFiles, TlsSettings
from tests.postgres.support import database_at
from tests.support.certificates import Authority, Issued, replace_file
from tests.support.cluster import Cluster, cluster_of, create_request
from tests.support.load import Load
from tests.support.plain import PlainClient
from tests.support.postgres import Scratch
from tests.support.processes import NodeProcess, PostgresPair, PostgresServer
from tests.support.programs import find_postgresql
from tests.support.waiting import until

INDEX = pb.IndexMetadataRequest(index_id="web-logs")
_RELOADS = re.compile(r'^quickwit_tls_cert_reloads_total\{.*"success".*\} (\d+)', re.MULTILINE)


async def wait_reloaded(node: NodeProcess, times: int) -> None:
    """Wait until a node has taken up new files so many times."""
    async with aiohttp.ClientSession() as http:

        async def has_reloaded() -> bool:
            async with http.get(f"{node.rest_url}/metrics") as answer:
                found = _RELOADS.search(await answer.text())
            assert found is not None
            return int(found[1]) == times

        await until(has_reloaded, timeout=60)


async def test_an_authority_is_replaced_while_calls_run(cluster: Cluster, tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    issued, trusted = old.issue("node"), tmp_path / "trusted.pem"
    trusted.write_bytes(old.ca.read_bytes())
    files = {"cert_path": issued.cert, "key_path": issued.key, "ca_path": trusted}
    settings: dict[str, Any] = {
        **{key: str(path) for key, path in files.items()},
        "verify_client_cert": True,
    }
    section = {"tls": {**settings, "cert_poll_interval": "200ms"}}
    tls = TlsFiles(TlsSettings(**settings, cert_poll_interval=0.2), "tls")
    async with cluster_of(cluster.pair, tmp_path, grpc=section) as encrypted:
        encrypted.add_metastore()
        encrypted.add_replica()
        router = encrypted.add_router()
        await encrypted.start()

        async def wait_all_reloaded(times: int) -> None:
            for node in encrypted.nodes:
                await wait_reloaded(node, times)
            await until(lambda: tls.reloads == times)

        by_router = MetastoreClient(primaries=[router.address], tls=tls)
        async with encrypted.client(tls=tls) as client, by_router:
            await encrypted.wait_connected(client)

            async def read(number: int) -> Response[pb.IndexMetadataResponse]:
                by = client if number % 2 else by_router
                return await by.rpc.index_metadata(INDEX, timeout=10)

            async with Load(read).running() as load:
                replace_file(trusted, old.ca.read_bytes() + new.ca.read_bytes())
                await wait_all_reloaded(1)
                new.issue("node")
                await wait_all_reloaded(2)
                replace_file(trusted, new.ca.read_bytes())
                await wait_all_reloaded(3)
                await load.go_on()
        assert load.failures == []
        # Who only knows the new authority gets through, and nobody without a certificate.
        final = TlsFiles(TlsSettings(**settings), "tls")
        async with MetastoreClient(primaries=[router.address], tls=final) as client:
            assert (await client.rpc.index_metadata(INDEX)).role == "metastore_read_replica"
        async with PlainClient(router.address) as stranger:
            with pytest.raises(grpc.aio.AioRpcError):
                await stranger.call("IndexMetadata", INDEX, timeout=2)


def install(server: PostgresServer, issued: Issued) -> None:
    """Put a certificate where PostgreSQL looks for it, readable for its account alone."""
    for source, name in ((issued.cert, "server.crt"), (issued.key, "server.key")):
        target = Path(shutil.copyfile(source, server.data / name))
        target.chmod(0o600)
        server.pair.own(target)


async def test_a_node_encrypts_its_connections_to_postgresql(tmp_path: Path) -> None:
    """The embedded PostgreSQL has no TLS."""
    authority = Authority(tmp_path)
    async with PostgresPair(binaries=find_postgresql()) as pair:
        server = pair.primary
        install(server, authority.issue("server"))
        await server.execute("ALTER SYSTEM SET ssl = on")
        await server.execute("SELECT pg_reload_conf()")
        uri = f"{server.uri()}?sslmode=verify-full&sslrootcert={authority.ca}"
        async with cluster_of(pair, tmp_path) as encrypted:
            node = encrypted.add("metastore-1", Role.METASTORE, uri)
            await encrypted.start()
            async with PlainClient(node.address) as client:
                await client.call("CreateIndex", create_request("web-logs"))
            sessions = "SELECT array_agg(DISTINCT ssl) FROM pg_stat_ssl JOIN pg_stat_activity"
            sessions += " USING (pid) WHERE application_name LIKE 'quickwit-metastore%'"
            assert await server.value(sessions) == [True]
        (server.data / "pg_hba.conf").write_text("hostssl all all 127.0.0.1/32 scram-sha-256\n")
        await server.execute("SELECT pg_reload_conf()")
        other = Authority(tmp_path, "other")
        for options, said in (
            ("sslmode=disable", "set `sslmode=require` in the URI"),
            (f"sslmode=verify-full&sslrootcert={other.ca}", "authority by `sslrootcert`"),
        ):
            with pytest.raises(errors.Connection, match=said):
                await database_at(f"{server.uri()}?{options}").open()


async def test_a_server_that_speaks_no_tls_is_named(fresh_database: Scratch) -> None:
    with pytest.raises(errors.Connection, match="the server speaks no TLS, which `sslmode`"):
        await database_at(f"{fresh_database.primary_uri}?sslmode=require").open()


async def test_the_status_says_whose_certificate_is_not_verified(
    pg: PostgresPair, tmp_path: Path
) -> None:
    issued = Authority(tmp_path).issue("node")
    tls = {"cert_path": str(issued.cert), "key_path": str(issued.key)}
    async with cluster_of(pg, tmp_path, grpc={"tls": tls}) as made:
        node = made.add("replica-1", Role.READ_REPLICA, f"{pg.standby_uri()}?sslmode=require")
        node.start()
        await node.wait_status(503)
        async with aiohttp.request("GET", f"{node.rest_url}/status.txt") as answer:
            text = await answer.text()
    assert "certificates of other nodes cannot be verified" in text
    assert "TLS certificate is not verified" in text
