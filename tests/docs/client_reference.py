"""Generates docs/client-reference.md from docstrings: `python -m tests.docs.client_reference`."""

from __future__ import annotations

import re
from typing import Final

import griffe
import griffe2md

from tests.docs.pages import ROOT

PAGE: Final = ROOT / "docs" / "client-reference.md"
INTRODUCTION: Final = """\
# Client reference

<!-- Generated from docstrings by `python -m tests.docs.client_reference`. Do not edit. -->

Import these classes from `proxy.client`. The [client guide](client.md) shows how to use them, and
summarizes the [timeouts](client.md#timeouts). Await every method of `MetastoreClient`, except for
`list_splits` and `backends`. A *backend* is a node that the client is connected to.

In the signatures:

- `Duration` is a number of seconds or a `timedelta`, and `DurationField(5.0)` is a duration that
  defaults to 5 seconds.
- `IndexLike` is an index ID, an index UID or an `Index`.
- `Timestamp` is Unix seconds or a `datetime`. Timestamps in results are always Unix seconds.
- `OneOrMore` is a string or a collection of strings.
"""
SECTIONS: Final = {
    "Client": ["MetastoreClient", "RpcClient"],
    "Options": ["CallOptions", "ClientOptions", "Consistency", "TlsSettings"],
    "Results": [
        "Document",
        "Index",
        "Split",
        "IndexSource",
        "IndexTemplate",
        "DeleteTask",
        "Listing",
        "ResponseStream",
        "Response",
        "ResponseInfo",
        "BackendStatus",
    ],
    "Errors": [
        "MetastoreError",
        "AlreadyExists",
        "FailedPrecondition",
        "Forbidden",
        "InvalidArgument",
        "Io",
        "NotFound",
        "Timeout",
        "TooManyRequests",
        "Unavailable",
        "TlsError",
    ],
    "Extension points": ["BackendSource", "ClientObserver", "TlsFiles"],
}
# Only nodes and the client itself use these members.
_INTERNAL: Final = (
    "from_config|for_command|new_call|spooled_splits|primary_database|effective_code|to_json"
)
_CONFIG: Final[griffe2md.ConfigDict] = {
    "heading_level": 3,
    "members_order": "source",
    "inherited_members": False,
    "filters": ["!^_", f"!^({_INTERNAL})$"],
    "summary": False,
    "show_if_no_docstring": False,
    "show_root_full_path": False,
    "show_root_members_full_path": False,
    "show_object_full_path": False,
    "show_signature_annotations": True,
}


def generate_page() -> str:
    package = griffe.load(
        "proxy",
        search_paths=[ROOT],
        docstring_parser="google",
        docstring_options={"warnings": False},
    )
    parts = [INTRODUCTION]
    for title, names in SECTIONS.items():
        parts.append(f"**{title}:** " + ", ".join(f"[{name}](#{name.lower()})" for name in names))
    for title, names in SECTIONS.items():
        parts.append(f"## {title}")
        parts += [_render(package[f"client.{name}"]) for name in names]
    return "\n\n".join(part.strip() for part in parts) + "\n"


def _render(member: griffe.Object) -> str:
    text = griffe2md.render_object_docs(member, _CONFIG, format_md=True)
    # griffe2md links every type, to anchors that do not exist on GitHub.
    text = re.sub(r"\[([^\[\]]+)\]\(#[^)]*\)", r"\1", text)
    text = re.sub(r"^(\w+)\((.{70,})\) -> ", _wrap_signature, text, flags=re.MULTILINE)
    text = re.sub(r"Bases: <code>\\_.*", "Bases: <code>MetastoreError</code>", text)
    # The tests run `python` blocks, and these are only signatures and fragments.
    return text.replace("```python", "```py")


def _wrap_signature(match: re.Match[str]) -> str:
    parameters = re.split(r", (?=\*|\w+: )", match[2])
    lines = "".join(f"    {parameter},\n" for parameter in parameters)
    return f"{match[1]}(\n{lines}) -> "


if __name__ == "__main__":
    PAGE.write_text(generate_page(), "utf-8")
