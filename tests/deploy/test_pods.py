"""The chart's pods, run as the kubelet runs them: what is rendered works."""

from __future__ import annotations

import signal
from pathlib import Path

from proxy.client import MetastoreClient, NotFound
from proxy.proto.quickwit import metastore_pb2 as pb
from tests.deploy.containers import Container, Machine
from tests.deploy.helm import Manifest, named, template
from tests.deploy.roles import OWNER, READ_ONLY, READ_WRITE, granted_database
from tests.support.documents import compact, index_config
from tests.support.processes import PostgresPair
from tests.support.waiting import until

VALUES = {
    "metastore": {"enabled": True, "migration": {"enabled": True}},
    "router": {"enabled": True},
    # Services stop naming a pod at once here, and on a busy machine any call may be slow.
    "config": {"proxy": {"shutdown_delay": "100ms", "slow_query_threshold": "0s"}},
}


def start_pod(machine: Machine, workload: Manifest, config: str, secret: Manifest) -> Container:
    """Start a pod of a Deployment or a Job. `config` is that of the ConfigMap."""
    name, address = f"{workload['metadata']['name']}-x2k9q", machine.next_address()
    fields = {
        "metadata.name": name,
        "status.podIP": address,
        "metadata.labels['topology.kubernetes.io/zone']": "",
    }
    spec = workload["spec"]["template"]["spec"]
    (described,) = spec["containers"]
    environment = {}
    for one in described["env"]:
        source = one.get("valueFrom", {})
        if reference := source.get("secretKeyRef"):
            assert reference["name"] == "metastore-proxy"
            environment[one["name"]] = secret[reference["key"]]
        elif source:
            environment[one["name"]] = fields[source["fieldRef"]["fieldPath"]]
        else:
            environment[one["name"]] = one["value"]
    for mount in described.get("volumeMounts", []):
        if mount["name"] == "local-copy":
            continue
        path = machine.directory / f"{name}.yaml"
        path.write_text(config)
        assert environment["QW_CONFIG"] == mount["mountPath"]
        environment["QW_CONFIG"] = str(path)
    return machine.start(name, described["args"], environment)


async def test_a_cluster_of_pods(pg: PostgresPair, tmp_path: Path) -> None:
    manifests = template(VALUES)
    config = named(manifests, "ConfigMap")["data"]["node.yaml"]
    host = Machine(tmp_path)
    async with granted_database(pg) as database:
        # With a line's end, as `kubectl create secret --from-file` leaves it.
        secret = {
            "owner-uri": f"{database.uris_as(OWNER)[0]}\n",
            "primary-uri": f"{database.uris_as(READ_WRITE)[0]}\n",
            "replica-uri": f"{database.uris_as(READ_ONLY)[1]}\n",
        }
        migration = start_pod(host, named(manifests, "Job"), "", secret)
        assert await migration.wait(60) == 0, migration.log
        await pg.wait_caught_up()
        # The names of Services are those of pods here.
        for name in ("quickwit-headless", "metastore-proxy-metastore"):
            config = config.replace(name, host.next_address())
        pods = {
            component: start_pod(host, named(manifests, "Deployment", component), config, secret)
            for component in ("-metastore", "-read-replica", "-router")
        }
        for name, pod in pods.items():
            (described,) = named(manifests, "Deployment", name)["spec"]["template"]["spec"][
                "containers"
            ]
            ports = {port["name"]: port["containerPort"] for port in described["ports"]}
            await pod.wait_ready(ports["health"])
            for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
                probe = described[kind]["httpGet"]
                assert await pod.passes(probe["path"], ports[probe["port"]])

        router, replica = pods["-router"], pods["-read-replica"]
        async with MetastoreClient(
            primaries=[f"{router.address}:7281"], allow_writes=True
        ) as client:
            request = pb.CreateIndexRequest(index_config_json=compact(index_config("web-logs")))
            await client.rpc.create_index(request, timeout=30)

            async def is_served_by_the_replica() -> bool:
                read = pb.IndexMetadataRequest(index_id="web-logs")
                try:
                    return (await client.rpc.index_metadata(read)).served_by == replica.name
                except NotFound:
                    return False

            await until(is_served_by_the_replica)
        await until(lambda: router.execute("metastore-proxy", "status").returncode == 0)
        # A router whose nodes go first complains.
        for stopping in ([router], [pods["-metastore"], replica]):
            for pod in stopping:
                pod.send_signal(signal.SIGTERM)
            for pod in stopping:
                assert await pod.wait(30) == 0, pod.log
                assert "WARN" not in pod.log, pod.log
