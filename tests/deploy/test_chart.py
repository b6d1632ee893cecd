"""The Helm chart: what each switch installs, and what its values refuse."""

from __future__ import annotations

import json
import re
import shutil
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import kubernetes_validate
import pytest
from ruamel.yaml import YAML

from proxy.config import load_config
from tests.deploy import values_schema
from tests.deploy.helm import Manifest, helm, named, template
from tests.deploy.values_schema import CHART

pytestmark = [pytest.mark.slow, pytest.mark.background]

DEFAULT = ["ConfigMap", "Deployment", "PodDisruptionBudget", "Service", "ServiceAccount"]
NODES = ["Deployment", "PodDisruptionBudget", "Service"]
ALL = {
    "metastore": {
        "enabled": True,
        "migration": {"enabled": True},
        "nodeSelector": {"disk": "fast"},
    },
    "router": {"enabled": True, "tolerations": [{"operator": "Exists"}]},
    "autoscaling": {"enabled": True},
    "networkPolicy": {"enabled": True, "clients": [{"ipBlock": {"cidr": "fd00::/8"}}]},
    "monitoring": {"podMonitor": True, "rules": True, "labels": {"release": "prometheus"}},
    "config": {"rest": {"tls": {"cert_path": "/tls/tls.crt", "key_path": "/tls/tls.key"}}},
    "extraEnv": [{"name": "OTEL_EXPORTER_OTLP_ENDPOINT", "value": "http://collector:4317"}],
    "extraVolumes": [{"name": "tls", "secret": {"secretName": "metastore-tls"}}],
    "extraVolumeMounts": [{"name": "tls", "mountPath": "/tls", "readOnly": True}],
    "imagePullSecrets": [{"name": "registry"}],
    "additionalLabels": {"team": "search"},
    "serviceAccount": {"annotations": {"example.org/role": "metastore"}},
    "podSecurityContext": {"runAsUser": None},
}
# Of each switch the values, and the kinds of the objects that it adds.
SWITCHES: dict[str, tuple[dict[str, Any], list[str]]] = {
    "nothing": ({}, []),
    "metastore nodes": ({"metastore": {"enabled": True}}, NODES),
    "the migration": ({"metastore": ALL["metastore"]}, [*NODES, "Job"]),
    "routers": ({"router": {"enabled": True}}, NODES),
    "autoscalers": ({"autoscaling": {"enabled": True}}, ["HorizontalPodAutoscaler"]),
    "network policies": ({"networkPolicy": {"enabled": True}}, ["NetworkPolicy"]),
    "monitors": ({"monitoring": {"podMonitor": True}}, ["PodMonitor"]),
    "rules": ({"monitoring": {"rules": True}}, ["PrometheusRule"]),
    "everything": (
        ALL,
        [*NODES, *NODES, "Job", "NetworkPolicy", "PodMonitor", "PrometheusRule"]
        + ["HorizontalPodAutoscaler"] * 2,
    ),
}


@cache
def _validate(manifest: str) -> None:
    for version in ("1.27", "1.37"):
        # The oldest version that the chart allows, and the newest one.
        kubernetes_validate.validate(json.loads(manifest), version, strict=True)


@pytest.mark.parametrize("switch", SWITCHES)
def test_a_switch_adds_what_it_says(switch: str) -> None:
    values, added = SWITCHES[switch]
    manifests = template(values)
    assert sorted(one["kind"] for one in manifests) == sorted([*DEFAULT, *added])
    for manifest in manifests:
        if not manifest["apiVersion"].startswith("monitoring."):
            _validate(json.dumps(manifest))


def test_lint() -> None:
    done = helm("lint", "--strict", CHART)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_chart_is_that_of_the_program() -> None:
    for path, text in values_schema.files().items():
        assert path.read_text() == text, "run python -m tests.deploy.values_schema"


def test_typos_are_refused(tmp_path: Path) -> None:
    """Also in the node config, where the chart sets some keys itself: the last two."""
    values = {
        "readReplicas": {},
        "readReplica": {"replicas": 3, "database": {"uriSecrets": {}}},
        "config": {
            "prox": {},
            "proxy": {"max_lags": "5s", "drain_timeout": "1min"},
            "metastore": {"postgres": {"max_connection": 5}},
            "grpc": {"tls": {"cert_pth": "/tls/tls.crt"}},
            "cluster_id": "other",
        },
    }
    path = tmp_path / "values.json"
    path.write_text(json.dumps(values))
    done = helm("template", "x", CHART, "--values", path)
    assert done.returncode != 0
    assert set(re.findall(r"'(\w+)'", done.stderr)) == {
        *("readReplicas", "replicas", "uriSecrets", "prox", "max_lags", "drain_timeout"),
        *("max_connection", "cert_pth", "cluster_id"),
    }


def test_the_chart_can_be_copied(tmp_path: Path) -> None:
    """With the alerts; and packaged, which `tests.deploy.test_workflows` does."""
    copy = shutil.copytree(CHART, tmp_path / "chart", symlinks=True)
    rules = named(template({"monitoring": {"rules": True}}, chart=copy), "PrometheusRule")
    written = [YAML(typ="safe").load(path)["groups"] for path in sorted(CHART.glob("rules/*"))]
    assert rules["spec"]["groups"] == [group for groups in written for group in groups] != []


def test_the_nodes_join_the_cluster_of_a_release_of_quickwits_chart(tmp_path: Path) -> None:
    def config_of(values: Manifest) -> Any:
        path = tmp_path / "node.yaml"
        path.write_text(named(template(values), "ConfigMap")["data"]["node.yaml"])
        uri = {"QW_METASTORE_READ_REPLICA_URI": "postgresql://replica/quickwit"}
        return load_config(path, environ=uri, services=["metastore_read_replica"])

    config = config_of({})
    assert config.cluster_id == "quickwit-quickwit"
    assert config.peer_seeds == ("quickwit-headless",)
    assert (config.proxy.max_lag, config.proxy.forward, config.warnings) == (10.0, True, ())
    config = config_of({"cluster": {"id": "logs", "peerSeeds": ["qw-headless.search", "10.0.0.7"]}})
    assert (config.cluster_id, config.peer_seeds) == ("logs", ("qw-headless.search", "10.0.0.7"))
    assert not config.proxy.search_only
    assert config_of({"config": {"proxy": {"search_only": True}}}).proxy.search_only


def _selects(selector: Manifest, manifest: Manifest) -> bool:
    labels = manifest["spec"]["template"]["metadata"]["labels"]
    return selector.items() <= labels.items()


def test_every_object_concerns_pods_of_its_own_alone() -> None:
    """Neither another role's, nor those of a second release in the same namespace."""
    ours, others = template(ALL), template(release="standby-b")
    pods = [one for one in [*ours, *others] if one["kind"] in {"Deployment", "Job"}]
    for manifest in ours:
        spec, name = manifest.get("spec", {}), manifest["metadata"]["name"]
        selector = spec.get("podSelector") or spec.get("selector")
        if selector is None:
            continue
        found = [
            one["metadata"]["name"]
            for one in pods
            if _selects(selector.get("matchLabels", selector), one)
        ]
        of_all = manifest["kind"] in {"NetworkPolicy", "PodMonitor"}
        roles = ["metastore", "read-replica", "router"]
        assert sorted(found) == ([f"{name}-{role}" for role in roles] if of_all else [name])
    assert not {one["metadata"]["name"] for one in ours} & {
        one["metadata"]["name"] for one in others
    }


def test_pods_are_as_users_and_the_restricted_security_standard_want_them() -> None:
    manifests = template({**ALL, "fullnameOverride": "logs"})
    for manifest in manifests:
        assert manifest["metadata"]["name"].startswith("logs")
        assert manifest["metadata"]["labels"]["team"] == "search"
    account = named(manifests, "ServiceAccount")["metadata"]
    assert account["annotations"] == {"example.org/role": "metastore"}
    places = {}
    for manifest in manifests:
        if manifest["kind"] in {"Deployment", "Job"}:
            assert manifest["spec"]["template"]["metadata"]["labels"]["team"] == "search"
            spec = manifest["spec"]["template"]["spec"]
            # A migration runs before there is an account.
            assert spec.get("serviceAccountName", "logs") == account["name"]
            places[manifest["metadata"]["name"]] = spec.get("nodeSelector"), spec.get("tolerations")
            assert spec["securityContext"] == {
                "runAsNonRoot": True,
                "seccompProfile": {"type": "RuntimeDefault"},
            }
            (container,) = spec["containers"]
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
                "readOnlyRootFilesystem": True,
            }
    assert places == {
        "logs-metastore": ({"disk": "fast"}, None),
        "logs-migration": ({"disk": "fast"}, None),
        "logs-read-replica": (None, None),
        "logs-router": (None, [{"operator": "Exists"}]),
    }


def test_a_migration_that_fails_ends_before_helm_gives_up() -> None:
    """Helm then shows its log, and removes it."""
    job = named(template(ALL), "Job")
    assert job["metadata"]["annotations"]["helm.sh/hook-delete-policy"].endswith(",hook-failed")
    # Kubernetes waits 10 s before it tries again, and then twice as long each time.
    assert sum(10 * 2**attempt for attempt in range(job["spec"]["backoffLimit"])) < 200


SCALED = {"autoscaling": {"enabled": True}}


class _Kubernetes(BaseHTTPRequestHandler):
    """Of Kubernetes' API what Helm asks for. An autoscaler has given the Deployment 7 pods."""

    def do_GET(self) -> None:
        path, found = self.path.partition("?")[0], template(SCALED)
        versions = [one["apiVersion"] for one in found if "/" in one["apiVersion"]]
        answer: Manifest = {}
        if path in {"/api", "/version"}:
            answer = {"versions": ["v1"], "major": "1", "minor": "37", "gitVersion": "v1.37.0"}
        elif path == "/apis":
            groups = {version.partition("/")[0]: version for version in versions}
            answer["groups"] = [
                {"name": name, "versions": [{"groupVersion": version, "version": version[-2:]}]}
                for name, version in groups.items()
            ]
        elif path.endswith("/deployments/metastore-proxy-read-replica"):
            answer = {**named(found, "Deployment"), "spec": {"replicas": 7}}
        elif (version := path.removeprefix("/apis/").removeprefix("/api/")) in {"v1", *versions}:
            kinds = {one["kind"] for one in found if one["apiVersion"] == version}
            resources = [
                {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds
            ]
            answer = {"groupVersion": version, "resources": resources}
        self.send_response(200 if answer else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_: object) -> None:
        """Say nothing."""


def test_autoscaling_keeps_the_size_of_a_running_release() -> None:
    template(SCALED)
    with ThreadingHTTPServer(("127.0.0.1", 0), _Kubernetes) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        api = ("--kube-apiserver", f"http://127.0.0.1:{server.server_port}", "--dry-run=server")
        options = ("--namespace", "quickwit", "--set", "autoscaling.enabled=true")
        unchecked = ("--is-upgrade", "--disable-openapi-validation")
        done = helm("template", "metastore-proxy", CHART, *options, *api, *unchecked)
        server.shutdown()
    assert "\n  replicas: 7\n" in done.stdout, done.stderr


def test_a_password_can_come_from_another_secret_than_the_uri() -> None:
    database = {
        "uri": "postgresql://quickwit_ro@replica/quickwit",
        "passwordSecret": {"name": "postgres-app"},
    }
    deployment = named(template({"readReplica": {"database": database}}), "Deployment")
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    environment = {one.pop("name"): one for one in container["env"]}
    assert environment["QW_METASTORE_READ_REPLICA_URI"] == {"value": database["uri"]}
    secret = {"name": "postgres-app", "key": "password"}
    assert environment["PGPASSWORD"] == {"valueFrom": {"secretKeyRef": secret}}
