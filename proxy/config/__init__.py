"""Node configuration: Quickwit's config file and `QW_*` variables, plus a `proxy` section."""

from proxy.config.keys import render
from proxy.config.load import config_path, load_config
from proxy.config.model import (
    CacheSettings,
    DatabaseSettings,
    GrpcSettings,
    NodeConfig,
    PoolSettings,
    PostgresFlags,
    ProxySettings,
)
from proxy.config.uri import PostgresUri, parse_postgres_uri
from proxy.config.values import ConfigError

__all__ = [
    "CacheSettings",
    "ConfigError",
    "DatabaseSettings",
    "GrpcSettings",
    "NodeConfig",
    "PoolSettings",
    "PostgresFlags",
    "PostgresUri",
    "ProxySettings",
    "config_path",
    "load_config",
    "parse_postgres_uri",
    "render",
]
