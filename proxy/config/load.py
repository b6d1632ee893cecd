"""Loading a node's configuration: command line, environment, file and defaults, in this order.

Facts: keys, variables, defaults and validations are Quickwit's. An empty variable is ignored, a
key without a value counts as not given, and sections that concern other services are accepted.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final, get_origin
from urllib.parse import unquote
from uuid import uuid4

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from proxy.config.files import read_document
from proxy.config.keys import ALIASES, Key, keys_of, values_of
from proxy.config.model import EVERY_INTERFACE, URIS, GrpcSettings, NodeConfig, parse_levels
from proxy.config.values import HOST_NAME, ConfigError, nearest
from proxy.roles import DEFAULT_SERVICES, SERVICE_NAMES, Role

# Keys of Quickwit's configuration that mean nothing here, with all that is below them.
_OTHER_KEYS: Final = (
    *("version", "extra_cluster_ids", "default_index_root_uri"),
    *("authorization", "compactor", "docs_clustering", "enable_standalone_compactors"),
    *("indexer", "ingest_api", "jaeger", "metastore.file", "searcher", "storage"),
    *("rest.cors_allow_origins", "rest.extra_headers"),
    *("rest.max_connection_age", "rest.max_connection_age_grace"),
)
# What Kubernetes gives a container for a Service that is called `qw-proxy`, or `qw-proxy-...`.
_OF_KUBERNETES: Final = re.compile(r".*_(SERVICE_HOST|(SERVICE_)?PORT(_.+)?)")
# Callers of a router keep their connections: this makes them leave one that drains.
_ROUTER_CONNECTION_AGE: Final = 10.0


def config_path(argument: str | None, environ: Mapping[str, str] = os.environ) -> Path | None:
    """Return the configuration file: the `--config` argument, else `QW_CONFIG`, else None."""
    given = argument or environ.get("QW_CONFIG", "")
    return Path(given.removeprefix("file://")) if given else None


def load_config(
    path: Path | None,
    *,
    environ: Mapping[str, str] = os.environ,
    services: Sequence[str] | None = None,
    is_node: bool = True,
) -> NodeConfig:
    """Load and check a node's configuration. `ConfigError` lists everything that is wrong.

    `services` are those of the command line. Without a file, environment and defaults remain.
    Without `is_node` the configuration is for a caller of nodes: what a role needs, such as a
    database, may be missing.
    """
    environ = _translated(environ)
    document = {} if path is None else read_document(path, environ)
    reader = _Reader(document, environ)
    if path is not None and str(document.get("version")) not in ("0.8", "0.7"):
        reader.errors["version"] = 'the file needs `version: "0.8"` (or 0.7)'
    given = reader.read(NodeConfig)
    reader.check_unknown()
    if services:
        given["enabled_services"] = _split(",".join(services))
        reader.origins["enabled_services"] = "cli --service"
    given["enabled_services"], role = _role(given.get("enabled_services", DEFAULT_SERVICES), reader)
    if not is_node:
        # The file may be that of Quickwit's other nodes.
        reader.errors.pop("enabled_services", None)
    for owner, key in URIS.items():
        if not (is_node and role is owner) and (error := reader.errors.pop(key, "")):
            reader.warnings.append(f"{error} (not used by this role)")
    config = NodeConfig(
        role=role or Role.METASTORE,
        secrets=tuple(_secret_tokens(environ)),
        origins=reader.origins,
        **_with_defaults(given, role),
    )
    problems = [*_problems(config), *(_role_problems(config) if is_node and role else ())]
    # A value that was refused has its default here: that is no second problem.
    refused = [f"`{key}`" for key in reader.errors]
    problems = [text for text in problems if not any(key in text for key in refused)]
    if reader.errors or problems:
        where = "" if path is None else f"`{path}`"
        raise ConfigError(*reader.errors.values(), *problems, where=where)
    for uri in (config.metastore_uri, config.metastore_read_replica_uri):
        reader.warnings += uri.warnings if uri else ()
    return replace(config, warnings=(*reader.warnings, *_advice(config)))


class _Reader:
    """Collects the values of a configuration, and by key what is wrong with them.

    `values` has the values of the file by dotted path. `origins` tells for each key that is given
    whether its value is from the file or a variable.
    """

    def __init__(self, document: Mapping[str, Any], environ: Mapping[str, str]) -> None:
        self.environ = environ
        self.warnings: list[str] = []
        self.errors: dict[str, str] = {}
        self.origins: dict[str, str] = {}
        self.values: dict[str, Any] = {}
        for given, value in flatten(document):
            path = given
            for alias, name in ALIASES.items():
                path = path.replace(alias, name)
            if path in self.values:
                self.errors[path] = f"`{path}` is given twice, also as `{given}`: keep one"
            self.values[path] = value

    def read(self, cls: Any, prefix: str = "") -> dict[str, Any]:
        """Return the fields of a settings class that the file or a variable gives."""
        found: dict[str, Any] = {}
        for key in keys_of(cls, prefix):
            if key.section is None:
                found |= self._field(key)
                continue
            given = self.read(key.section, f"{key.path}.")
            if given or self.values.get(key.path) == {}:
                found[key.field] = key.section(**given)
        return found

    def _field(self, key: Key) -> dict[str, Any]:
        value, label, kind = self.values.pop(key.path, UNSET), f"`{key.path}`", key.form.raw
        text = self.environ.get(key.variable, "").strip()
        if text:
            value, label = text, f"environment variable `{key.variable}` ({label})"
            if kind is bool:
                value = {"yes": "true", "no": "false"}.get(text.lower(), text)
        elif key.variable in self.environ:
            self.warnings.append(f"environment variable `{key.variable}` is empty and ignored")
        if value is UNSET or (value is None and not key.is_optional):
            return {}
        self.origins[key.path] = f"env {key.variable}" if text else "file"
        if value in (None, "none") and key.is_optional:
            return {key.field: None}
        if isinstance(value, str) and get_origin(kind) is tuple:
            value = _split(value)
        try:
            return {key.field: key.form.read(msgspec.convert(value, kind, strict=not text))}
        except ValueError as error:
            self.errors[key.path] = f"{label}: {str(error).replace('Expected', 'must be')}"
            return {}

    def check_unknown(self) -> None:
        """Find typing errors among the keys that `read` left over, and among the variables."""
        variables = {key.variable: key.path for key in values_of()}
        known = {*_OTHER_KEYS, *variables.values()}
        for path, value in self.values.items():
            if any(one.startswith(f"{path}.") for one in known):
                if value not in ({}, None):
                    self.errors[path] = f"`{path}` must hold keys with values"
            elif not any(f"{path}.".startswith(f"{one}.") for one in _OTHER_KEYS):
                section = path.rpartition(".")[0]
                names = {one for one in known if section and one.startswith(f"{section}.")}
                names = names or {one.partition(".")[0] for one in known}
                self.errors[path] = f"unknown key `{path}`: {nearest(path, names)}"
        for name in self.environ.keys() - variables:
            label = f"environment variable `{name}` is"
            if name.startswith("QW_PROXY_") and not _OF_KUBERNETES.fullmatch(name):
                own = (one for one in variables if one.startswith("QW_PROXY_"))
                self.errors[name] = f"{label} unknown: {nearest(name, own)}"
            elif name.startswith("QW_") and (like := get_close_matches(name, variables, 1, 0.9)):
                # Quickwit's nodes have others.
                self.warnings.append(f"{label} ignored: did you mean `{like[0]}`?")


def flatten(document: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted path and the value of each key."""
    for name, value in document.items():
        if isinstance(value, dict) and value:
            yield from flatten(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def _split(text: str) -> tuple[str, ...]:
    """Return the items of a list that is written with commas."""
    return tuple(item.strip() for item in text.split(",") if item.strip())


def _translated(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with Quickwit's and OpenTelemetry's variables in our own words.

    `RUST_LOG` is shared with Quickwit's nodes: what it says of other programs does not count.
    """
    found, levels = dict(environ), []
    for item in found.pop("RUST_LOG", "").replace("::", ".").split(","):
        with suppress(ValueError):
            levels.append(parse_levels(re.sub(r"^quickwit(_metastore)?=", "proxy=", item.strip())))
    if levels:
        found["RUST_LOG"] = ",".join(levels)
    if log_format := found.get("QW_LOG_FORMAT"):
        found["QW_LOG_FORMAT"] = "json" if log_format.lower() in ("json", "ddg") else "console"
    if found.get("QW_AVAILABILITY_ZONE") == "":
        # Kubernetes' word for a zone that it does not know.
        del found["QW_AVAILABILITY_ZONE"]
    if protocol := found.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL"):
        found["OTEL_EXPORTER_OTLP_PROTOCOL"] = protocol
    return found


def _secret_tokens(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the tokens in the headers of the exporter of spans: no log may show them."""
    for name in ("OTEL_EXPORTER_OTLP_HEADERS", "OTEL_EXPORTER_OTLP_TRACES_HEADERS"):
        for item in environ.get(name, "").split(","):
            token = unquote(item.partition("=")[2]).rpartition(" ")[2]
            if len(token) >= 8:  # Shorter values are names of tenants and the like.
                yield token


def _role(names: Sequence[str], reader: _Reader) -> tuple[tuple[str, ...], Role | None]:
    """Return the enabled services by their canonical names, and the role among them."""
    enabled = tuple(dict.fromkeys(SERVICE_NAMES.get(name, name) for name in names))
    unknown = next((name for name in enabled if name not in SERVICE_NAMES), None)
    role = next((role for role in reversed(Role) if role.value in enabled), None)
    run = f"run this node with `--service {(role or Role.METASTORE).value}`"
    if unknown is not None:
        problem = f"has an unknown service `{unknown}`: {nearest(unknown, SERVICE_NAMES)}"
    elif role is None:
        run += ", `metastore_read_replica` or `metastore_router`"
        problem = f"has no service that runs here: {run}"
    elif role is not Role.METASTORE and len(enabled) > 1:
        problem = (
            f"has `{role.value}`, which must run standalone and cannot be combined with any other "
            f"service: {run}"
        )
    else:
        if len(enabled) > 1:
            reader.warnings.append(f"of `enabled_services` only `metastore` runs here: {run}")
        return enabled, role
    reader.errors["enabled_services"] = f"`enabled_services` {problem}"
    return enabled, None


def _with_defaults(given: dict[str, Any], role: Role | None) -> dict[str, Any]:
    """Complete the given values with the defaults that depend on other values."""
    rest = given.get("rest_listen_port", 7280)
    listen = given.get("listen_address", "")
    if listen == "::" and not socket.has_dualstack_ipv6():
        given["listen_address"] = "0.0.0.0"  # noqa: S104 - every interface was asked for
    host = socket.gethostname().partition(".")[0]
    grpc = given.get("grpc", GrpcSettings())
    if role is Role.ROUTER and grpc.max_connection_age is None:
        given["grpc"] = replace(grpc, max_connection_age=_ROUTER_CONNECTION_AGE)
    return {
        "node_id": host if re.fullmatch(HOST_NAME, host) else f"node-{uuid4().hex[:8]}",
        # A port of 0 is chosen by the system, and so is the one derived from it.
        "grpc_listen_port": rest + 1 if rest else 0,
        "gossip_listen_port": rest,
        "advertise_address": None if listen in EVERY_INTERFACE else listen or "127.0.0.1",
        **{name: value for name, value in given.items() if value is not None},
    }


def _problems(config: NodeConfig) -> Iterator[str]:
    """Yield what is wrong with values that are well-formed."""
    grpc, pool = config.grpc, config.pool
    ports = [config.rest_listen_port, config.grpc_listen_port, config.health_listen_port]
    used = [port for port in ports if port]
    if len(used) > len(set(used)) or config.grpc_listen_port > 65535:
        yield "`grpc_listen_port`, `rest.listen_port` and `health.listen_port` must be three ports"
    if grpc.max_connection_age_grace is not None and grpc.max_connection_age is None:
        yield "`grpc.max_connection_age_grace` requires `grpc.max_connection_age` to be set"
    if pool.min_connections > pool.max_connections:
        yield "`metastore.postgres.min_connections` must not be more than `max_connections`"
    for section, tls in (("grpc.tls", grpc.tls), ("rest.tls", config.rest_tls)):
        if tls is not None:
            needs_ca = tls.verify_client_cert or (section == "grpc.tls" and config.routes)
            for name in ("cert_path", "key_path", *(["ca_path"] if needs_ca else [])):
                if not getattr(tls, name):
                    yield f"`{section}.{name}` must name a PEM file"


def _role_problems(config: NodeConfig) -> Iterator[str]:
    """Yield what the node's role lacks."""
    proxy = config.proxy
    try:
        _ = config.role.has_database and config.database_uri
    except ConfigError as error:
        yield str(error)
    if proxy.search_only and (config.role is not Role.READ_REPLICA or proxy.primary):
        yield (
            "`proxy.search_only` says that the cluster has no primary: it needs "
            "`metastore_read_replica` nodes alone, and no `proxy.primary`"
        )
    if config.routes and not (config.finds_backends or proxy.primary or proxy.replicas):
        yield (
            "`proxy.primary` must name the `metastore` nodes that calls are routed to, such as "
            "`[metastore:7281]`; or set `proxy.discovery: gossip` and `proxy.gossip: true`"
        )


def _advice(config: NodeConfig) -> Iterator[str]:
    """Yield warnings about a configuration that works, but hardly as it was meant."""
    proxy, tls = config.proxy, config.grpc.tls
    if proxy.shutdown_delay >= proxy.drain_timeout > 0:
        yield "`proxy.drain_timeout` must be more than `proxy.shutdown_delay` for calls to finish"
    if config.role.is_read_only and proxy.forward and tls is not None and not tls.ca_path:
        yield (
            "`grpc.tls.ca_path` is not set: certificates of other nodes cannot be verified, so no "
            "call is passed on to them"
        )
