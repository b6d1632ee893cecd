"""Parsers and shell completion for command-line values.

Slow imports are deferred so that `--help` and completion stay fast.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import time
from contextlib import suppress
from datetime import UTC, datetime
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

import click

from proxy.addresses import Target, parse_target
from proxy.roles import Role

if TYPE_CHECKING:
    from proxy.rpcs import Rpc

_MAX_TIMEOUT_SECONDS: Final = 86_400


def parse_node(text: str) -> Target:
    """Parse a node's address. The URL of its status page is accepted too."""
    if text.startswith(("http://", "https://")) and "@" not in text:
        text = text.partition("://")[2].removesuffix("/")
    try:
        return parse_target(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def parse_rpc(text: str) -> Rpc:
    """Look up an RPC by a name such as `ListSplits`, `list_splits` or `list-splits`."""
    from proxy.rpcs import RPCS

    rpcs = {name.lower(): rpc for name, rpc in RPCS.items()}
    normalized = text.replace("-", "").replace("_", "").lower()
    if normalized in rpcs:
        return rpcs[normalized]
    completions = [name for name in rpcs if name.startswith(normalized)]
    if matches := completions or get_close_matches(normalized, rpcs):
        suggestions = " or ".join(rpcs[name].name for name in matches)
        raise click.BadParameter(f"unknown RPC {text!r}: did you mean {suggestions}?")
    raise click.BadParameter(f"unknown RPC {text!r}: expected one of {', '.join(RPCS)}")


def parse_time(text: str) -> int:
    """Parse a Unix timestamp, an ISO 8601 date or a duration before now into Unix seconds."""
    from proxy.config.values import parse_duration

    if text.isdecimal():
        return int(text)
    with suppress(ValueError):
        return int(time.time() - parse_duration(text))
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise click.BadParameter(
            "expected a time such as 2026-12-31, 2026-12-31T23:59, or 2h for two hours ago"
        ) from None
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return int(moment.timestamp())


def parse_timeout(text: str) -> float:
    """Parse a timeout in seconds. Unlike `click.FloatRange`, this rejects NaN."""
    with suppress(ValueError):
        if 0 < float(text) <= _MAX_TIMEOUT_SECONDS:
            return float(text)
    raise click.BadParameter(f"expected a positive number of seconds up to {_MAX_TIMEOUT_SECONDS}")


def complete_rpc(_context: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
    """Return the RPC names that start with `prefix`, ignoring case."""
    from proxy.rpcs import RPCS

    return [name for name in RPCS if name.lower().startswith(prefix.lower())]


def complete_role(_context: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
    """Return the role names that start with `prefix`."""
    return [role.value for role in Role if role.value.startswith(prefix)]
