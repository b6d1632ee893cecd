"""Read a config file in YAML, JSON or TOML format.

The rules are Quickwit's: the extension selects the format, YAML is version 1.2, and JSON may
contain comments. `${VAR}` and `${VAR:-default}` are expanded before parsing, except on lines that
start with `#`. A variable that is set but empty expands to the empty string.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from ruamel.yaml import YAML
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.parser import ParserError
from ruamel.yaml.scanner import ScannerError

from proxy.config.values import ConfigError

_VARIABLE_REFERENCE: Final = re.compile(r"\$\{\s*([A-Za-z0-9_]+)\s*(?::-\s*([^\s}]+)\s*)?\}")
_JSON_TOKEN: Final = re.compile(r'"(?:\\.|[^"\\])*"|//[^\n]*|#[^\n]*|/\*.*?\*/|\t', re.DOTALL)


def read_document(path: Path, environ: Mapping[str, str]) -> dict[str, object]:
    """Read a config file, expand its variables and parse it.

    Raises:
        ConfigError: The file cannot be read or parsed.
    """
    try:
        if path.suffix not in _PARSERS:
            raise ConfigError("the file extension must be .yaml, .json or .toml")
        text = _expand_variables(path.read_text(encoding="utf-8-sig"), environ)
        document = _PARSERS[path.suffix](text)
        if not isinstance(document, dict):
            raise ConfigError("the file must contain a mapping, such as `version: 0.8`")
    except ConfigError as error:
        raise ConfigError(*error.problems, source=str(path)) from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise ConfigError(reason, source=str(path)) from None
    except RecursionError:
        raise ConfigError("the file is nested too deeply", source=str(path)) from None
    return document


def _expand_variables(text: str, environ: Mapping[str, str]) -> str:
    problems = []
    lines = text.split("\n")
    for number, line in enumerate(lines, 1):
        if line.lstrip().startswith("#"):
            continue
        for name, default in _VARIABLE_REFERENCE.findall(line):
            if name not in environ and not default:
                problems.append(
                    f"line {number}: environment variable `{name}` is not set: set it, or use "
                    f"`${{{name}:-default}}`"
                )
        lines[number - 1] = _VARIABLE_REFERENCE.sub(
            lambda match: environ.get(match[1], match[2]), line
        )
    if problems:
        raise ConfigError(*problems)
    return "\n".join(lines)


def _parse_yaml(text: str) -> object:
    try:
        return YAML(typ="safe", pure=True).load(text)
    except MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        problem = str(error.problem)
        if not isinstance(error, ScannerError | ParserError):
            # Other error types quote the input, which may contain a secret.
            problem = re.split("""['"]""", problem, maxsplit=1)[0].strip()
        raise ValueError(f"line {mark.line + 1 if mark else '?'}: {problem}") from None
    except (YAMLError, ValueError, TypeError, LookupError, OverflowError, AssertionError):
        # ruamel.yaml raises built-in exceptions for malformed escapes and tagged values.
        raise ValueError("invalid number, key or character in YAML") from None


def _parse_json(text: str) -> object:
    """Parse JSON with comments, using the YAML parser because YAML is a superset of JSON."""
    return _parse_yaml(_JSON_TOKEN.sub(_blank_unless_string, text))


def _blank_unless_string(token: re.Match[str]) -> str:
    """Replace a comment or tab with spaces, preserving line numbers."""
    if token[0].startswith('"'):
        return token[0]
    return re.sub(r"[^\n]", " ", token[0])


_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    ".yaml": _parse_yaml,
    ".yml": _parse_yaml,
    ".json": _parse_json,
    ".toml": tomllib.loads,
}
