"""Generates the chart's `values.schema.json` and the version in its `Chart.yaml`.

Run `python -m tests.deploy.values_schema` after changing `values.yaml`, a config key or the
package version.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from ruamel.yaml import YAML

from proxy import __version__
from proxy.config.keys import ALIASES, leaf_keys

CHART: Final = Path(__file__).parents[2] / "config" / "helm" / "metastore-proxy"
SCHEMA: Final = CHART / "values.schema.json"
# Config keys that the chart sets and users cannot override.
CHART_MANAGED_KEYS: Final = {
    "enabled_services",
    "cluster_id",
    "node_id",
    "availability_zone",
    "peer_seeds",
    "listen_address",
    "advertise_address",
    "rest.listen_port",
    "health.listen_port",
    "grpc_listen_port",
    "gossip_listen_port",
    "metastore_uri",
    "metastore_read_replica_uri",
    "postgres.skip_migrations",
    "proxy.drain_timeout",
    "proxy.cache.max_size",
}
# Objects passed to Kubernetes without validation, like those that are empty by default.
PASSTHROUGH_VALUES: Final = {"podAnnotations", "podSecurityContext", "resources", "securityContext"}
JSON_TYPES: Final = {str: "string", bool: "boolean", list: "array"}
# Constraints that the templates rely on and that cannot be inferred from a default value.
CONSTRAINTS: Final = {
    "config.data_dir": {"type": "string", "pattern": "^/"},
    "config.proxy.allowed_writers": {"type": ["array", "null"], "items": {"type": "string"}},
    "image.digest": {"pattern": "^(sha256:[0-9a-f]{64})?$"},
    "readReplica.cache.size": {"pattern": r"^[0-9]+(\.[0-9]+)?[MGT]i?$"},
}


def build_schema() -> dict[str, Any]:
    """Build the JSON schema from the chart's default values and the node's config keys."""
    values = YAML(typ="safe").load(CHART / "values.yaml")
    schema = _infer_schema("", values)
    schema["properties"] |= {
        "config": _schema_for_paths(_config_paths()),
        # Present when the chart is used as a subchart.
        "global": {"type": "object"},
        "enabled": {"type": "boolean"},
    }
    for path, constraint in CONSTRAINTS.items():
        subschema = schema
        for name in path.split("."):
            subschema = subschema["properties"][name]
        subschema.update(constraint)
    return {"$schema": "http://json-schema.org/draft-07/schema#", **schema}


def _infer_schema(name: str, value: Any) -> dict[str, Any]:
    if isinstance(value, int) and not isinstance(value, bool):
        return {"type": "integer", "minimum": 0}
    if not isinstance(value, dict):
        return {"type": JSON_TYPES[type(value)]}
    if not value or name in PASSTHROUGH_VALUES:
        return {"type": "object"}
    return _strict_object({key: _infer_schema(key, item) for key, item in value.items()})


def _strict_object(properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "additionalProperties": False, "properties": properties}


def _config_paths() -> Iterator[str]:
    """Yield the dotted path of every key allowed under `config`, including aliases."""
    for key in leaf_keys():
        if key.path not in CHART_MANAGED_KEYS:
            yield key.path
            for alias, name in ALIASES.items():
                if alias.startswith(".") and name in key.path:
                    yield key.path.replace(name, alias)


def _schema_for_paths(paths: Iterable[str]) -> dict[str, Any]:
    sections: dict[str, list[str]] = {}
    for path in paths:
        name, _, rest = path.partition(".")
        children = sections.setdefault(name, [])
        if rest:
            children.append(rest)
    return _strict_object(
        {name: _schema_for_paths(rest) if rest else {} for name, rest in sections.items()}
    )


def generate_files() -> dict[Path, str]:
    """Return the expected contents of each generated file."""
    chart = CHART / "Chart.yaml"
    chart_text = re.sub(r"(?m)^(version|appVersion): .*", rf"\1: {__version__}", chart.read_text())
    return {chart: chart_text, SCHEMA: json.dumps(build_schema(), indent=1) + "\n"}


if __name__ == "__main__":
    for path, text in generate_files().items():
        path.write_text(text, encoding="utf-8")
