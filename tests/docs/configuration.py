"""Writes the tables of `docs/configuration.md` from the code: `python -m tests.docs.configuration`.

A key's meaning is on a line of its own in the docstring of its class in `proxy.config.model`.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any, Final

from proxy.config.keys import Key, keys_of
from proxy.config.model import NodeConfig
from proxy.roles import Role
from tests.docs.pages import ROOT

PAGE: Final = ROOT / "docs" / "configuration.md"
BEGIN, END = "<!-- made by python -m tests.docs.configuration -->\n", "<!-- end -->\n"
# Defaults that depend on the host or on other keys.
_DEPENDENT: Final = {
    "enabled_services": "Quickwit's, of which `metastore` runs",
    "node_id": "the short host name",
    "advertise_address": "`listen_address`, or a private address of the host",
    "grpc_listen_port": "`rest.listen_port` + 1",
    "gossip_listen_port": "`rest.listen_port`",
}
# Tables by the beginning of their keys, in the order of the page.
_SECTIONS: Final = {
    "": "The node",
    "proxy": "Routing, replication and logs: `proxy`",
    "metastore.postgres": "Connections to PostgreSQL: `metastore.postgres`",
    "postgres": "Migrations: `postgres`",
    "grpc.tls": "TLS: `grpc.tls`, and `rest.tls` for HTTP",
    "grpc": "gRPC: `grpc`",
    "tracing": "Traces: `tracing`",
}


def meanings(cls: Any) -> dict[str, str]:
    """Return what the docstring of a settings class says of each field."""
    found: dict[str, str] = {}
    names = "[a-z_]+(?:, [a-z_]+)*"
    text = re.sub(r"\n {8,}(?=\S)", " ", inspect.getdoc(cls) or "")
    for fields, meaning in re.findall(rf"^({names}) {{2,}}(\S.*)$", text, re.MULTILINE):
        found |= dict.fromkeys(fields.split(", "), meaning)
    return found


def described_keys(cls: Any = NodeConfig, prefix: str = "") -> Iterator[tuple[Key, str, str]]:
    """Yield each key with its default, as a file writes it, and its meaning."""
    known, defaults = meanings(cls), cls(Role.METASTORE) if cls is NodeConfig else cls()
    for key in keys_of(cls, prefix):
        if key.section is not None:
            yield from described_keys(key.section, f"{key.path}.")
            continue
        default = _DEPENDENT.get(key.path) or _default(key, getattr(defaults, key.field))
        # What is None in the code is left out of a file, or "0" where it has a default.
        unset = "unset" if key.is_optional else '`"0"`'
        yield key, default, known[key.field].replace("None", unset)


def _default(key: Key, value: Any) -> str:
    written = None if value is None and key.is_optional else key.form.write(value)
    if isinstance(written, tuple | list):
        written = ", ".join(written)
    if isinstance(written, bool):
        written = str(written).lower()
    return "" if written in (None, "") else f"`{written}`"


def render() -> str:
    """Return a table for each section of the configuration."""
    tables: dict[str, list[str]] = {}
    for key, default, meaning in described_keys():
        if key.path.startswith("rest.tls."):
            continue
        section = next((name for name in _SECTIONS if key.path.startswith(f"{name}.")), "")
        is_usual = key.variable == f"QW_{key.path.replace('.', '_').upper()}"
        variable = "" if is_usual else f" (`{key.variable}`)"
        tables.setdefault(section, []).append(f"| `{key.path}` | {default} | {meaning}{variable} |")
    head = "| key | default | meaning |\n|---|---|---|\n"
    return "\n".join(
        f"## {title}\n\n{head}{chr(10).join(tables[section])}\n"
        for section, title in _SECTIONS.items()
    )


def updated() -> str:
    """Return the text of the page with the tables of today."""
    before, _, rest = PAGE.read_text("utf-8").partition(BEGIN)
    return f"{before}{BEGIN}\n{render()}\n{END}{rest.partition(END)[2]}"


if __name__ == "__main__":
    PAGE.write_text(updated(), "utf-8")
