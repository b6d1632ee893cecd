"""What the Helm chart has of the program: its version, and the schema of the node's configuration.

`python -m tests.deploy.values_schema` writes both after a change of either, or of `values.yaml`.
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
# Keys of the node config that the chart sets itself.
FIXED: Final = {
    *("enabled_services", "cluster_id", "node_id", "availability_zone", "peer_seeds"),
    *("listen_address", "advertise_address", "rest.listen_port", "health.listen_port"),
    *("grpc_listen_port", "gossip_listen_port", "metastore_uri", "metastore_read_replica_uri"),
    *("postgres.skip_migrations", "proxy.drain_timeout"),
}
# Values that are handed to Kubernetes as they are, besides those that are empty by default.
FREE: Final = {"podAnnotations", "podSecurityContext", "resources", "securityContext"}
TYPES: Final = {str: "string", bool: "boolean", list: "array"}


def make() -> dict[str, Any]:
    """Return the schema."""
    values = YAML(typ="safe").load(CHART / "values.yaml")
    schema = _of_values("", values)
    schema["properties"] |= {
        "config": _of_keys(_config_paths()),
        # What Helm adds where the chart is part of another one.
        "global": {"type": "object"},
        "enabled": {"type": "boolean"},
    }
    return {"$schema": "http://json-schema.org/draft-07/schema#", **schema}


def _of_values(name: str, value: Any) -> dict[str, Any]:
    if isinstance(value, int) and not isinstance(value, bool):
        return {"type": "integer", "minimum": 0}
    if not isinstance(value, dict):
        return {"type": TYPES[type(value)]}
    if not value or name in FREE:
        return {"type": "object"}
    return _closed({key: _of_values(key, item) for key, item in value.items()})


def _closed(properties: dict[str, Any]) -> dict[str, Any]:
    return {"type": "object", "additionalProperties": False, "properties": properties}


def _config_paths() -> Iterator[str]:
    """Yield the dotted paths of the keys that `config` may have, in every spelling."""
    for key in leaf_keys():
        if key.path not in FIXED:
            yield key.path
            for alias, name in ALIASES.items():
                if alias.startswith(".") and name in key.path:
                    yield key.path.replace(name, alias)


def _of_keys(paths: Iterable[str]) -> dict[str, Any]:
    sections: dict[str, list[str]] = {}
    for path in paths:
        name, _, rest = path.partition(".")
        sections.setdefault(name, []).extend([rest] if rest else [])
    return _closed({name: _of_keys(rest) if rest else {} for name, rest in sections.items()})


def files() -> dict[Path, str]:
    """Return the text of each file that is made here."""
    chart = CHART / "Chart.yaml"
    version = re.sub(r"(?m)^(version|appVersion): .*", rf"\1: {__version__}", chart.read_text())
    return {chart: version, SCHEMA: json.dumps(make(), indent=1) + "\n"}


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text, encoding="utf-8")
