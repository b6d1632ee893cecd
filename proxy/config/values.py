"""The types of configuration values: how a file writes each, and what it means here.

Durations and sizes are written as for Quickwit (humantime, bytesize): `10s`, `1min 30s`, `20MiB`.
Here they are seconds and bytes.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeAlias

from msgspec import Meta

from proxy.addresses import TARGET_FORMS, parse_seed, parse_target
from proxy.redaction import redact


class ConfigError(ValueError):
    """A configuration that cannot be used. `problems` has a message for each reason."""

    def __init__(self, *problems: str, where: str = "") -> None:
        self.problems = tuple(map(redact, problems))
        text = "\n  - ".join(self.problems)
        if len(problems) > 1:
            text = f"{len(problems)} problems\n  - {text}"
        super().__init__(f"{where}: {text}" if where else text)


def nearest(name: str, known: Iterable[str]) -> str:
    """Return the hint for an unknown name: the known one that is like it, or all of them."""
    choices = {one.lower(): one for one in sorted(known)}
    if close := difflib.get_close_matches(name.lower(), choices, n=1, cutoff=0.7):
        return f"did you mean `{choices[close[0]]}`?"
    return f"known are {', '.join(choices.values())}"


@dataclass(frozen=True)
class Form:
    """How a file writes a value: with the type `raw`, which `read` converts and `write` restores.

    `read` raises a `ValueError` that says what the value must be.
    """

    raw: Any
    read: Callable[[Any], Any] = lambda value: value
    write: Callable[[Any], Any] = lambda value: value


def matching(pattern: str, meaning: str) -> Form:
    """Return the form of a text that matches a pattern."""

    def read(value: str) -> str:
        if not re.fullmatch(pattern, value, re.ASCII):
            raise ValueError(f"must be {meaning}")
        return value

    return Form(str, read)


def one_of(*words: str) -> Form:
    """Return the form of a value that is one of a few words."""
    return matching("|".join(words), f"one of {', '.join(words)}")


def _items(parse: Callable[[str], object], meaning: str) -> Form:
    """Return the form of a list of texts that `parse` takes; repeated ones are left out."""

    def read(items: tuple[str, ...]) -> tuple[str, ...]:
        for position, item in enumerate(items, 1):
            try:
                parse(item)
            except ValueError:
                raise ValueError(f"item {position} must be {meaning}") from None
        return tuple(dict.fromkeys(items))

    return Form(tuple[str, ...], read)


_UNITS: Final = {
    1e-3: "millis msec ms",
    1.0: "seconds second secs sec s",
    60.0: "minutes minute mins min m",
    3600.0: "hours hour hrs hr h",
    86400.0: "days day d",
    604800.0: "weeks week wks wk w",
}
_SECONDS: Final = {name: size for size, names in _UNITS.items() for name in names.split()}
_SPAN: Final = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*([A-Za-z]+)\s*")


def parse_duration(text: str) -> float:
    """Return a duration such as `10s` or `1min 30s` in seconds; `ValueError` for another text."""
    spans = _SPAN.findall(text)
    is_valid = spans and not _SPAN.sub("", text) and all(unit in _SECONDS for _, unit in spans)
    if not is_valid and text != "0":
        raise ValueError("must be a duration with a unit, such as `10s`, `1min 30s` or `200ms`")
    return sum(float(number) * _SECONDS[unit] for number, unit in spans)


def render_duration(seconds: float | None) -> str:
    """Return a text from which `parse_duration` gives the same seconds; `0s` for None."""
    if not seconds or seconds % 1:
        return f"{seconds * 1000:.10g}ms" if seconds else "0s"
    units = ((86400, "d"), (3600, "h"), (60, "min"), (1, "s"))
    return next(f"{seconds / size:.0f}{unit}" for size, unit in units if seconds % size == 0)


def _positive_duration(text: str) -> float:
    if not (seconds := parse_duration(text)):
        raise ValueError("must be longer than zero")
    return seconds


_SIZE: Final = re.compile(r"([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*(?:([kmgtpe])(i?))?b?")


def parse_size(value: str | int) -> int:
    """Return a size such as `20MiB`, `20 MB` or `1000000` in bytes; `ValueError` for another."""
    match = _SIZE.fullmatch(str(value).lower())
    if match is None:
        raise ValueError("must be a size, such as `20MiB`, `20 MB` or a number of bytes")
    power = " kmgtpe".index(match[2] or " ")
    return int(float(match[1]) * (1024 if match[3] else 1000) ** power)


def _message_size(value: str | int) -> int:
    if (size := parse_size(value)) < 1_000_000:
        raise ValueError("must be at least 1MB")
    return size


def render_size(size: int) -> str:
    """Return a text from which `parse_size` gives the same bytes."""
    return f"{size >> 20} MiB" if size and size % (1 << 20) == 0 else f"{size} B"


HOST_NAME: Final = r"(?=.{1,253}$)(?:(?!-)[A-Za-z0-9-]{1,63}(?<!-)(?:\.(?!$)|$))+"
HostName: TypeAlias = Annotated[
    str, matching(HOST_NAME, "letters, digits, `-` and `.`, as in a host name")
]
# A name or an IP address.
Host: TypeAlias = Annotated[
    str,
    matching(
        rf"{HOST_NAME}|(?=.*:.*:)[\dA-Fa-f:.]+", "a host name or an IP address, without a port"
    ),
]
Identifier: TypeAlias = Annotated[
    str,
    matching(r"[A-Za-z][\w.-]{2,254}", "a letter and 2 to 254 letters, digits, `_`, `.` or `-`"),
]
Count: TypeAlias = Annotated[int, Meta(ge=0, le=1_000_000)]
Port: TypeAlias = Annotated[int, Meta(ge=0, le=65535)]
Duration: TypeAlias = Annotated[float, Form(str, parse_duration, render_duration)]
PositiveDuration: TypeAlias = Annotated[float, Form(str, _positive_duration, render_duration)]
# None is written as "0" or as an empty text: never, or no limit.
OptionalDuration: TypeAlias = Annotated[
    float | None,
    Form(str | int, lambda raw: parse_duration(str(raw or 0)) or None, render_duration),
]
Size: TypeAlias = Annotated[int, Form(str | int, _message_size, render_size)]
MessageSize: TypeAlias = Annotated[int, Form(str | int, _message_size, render_size)]
Targets: TypeAlias = Annotated[tuple[str, ...], _items(parse_target, TARGET_FORMS)]
Seeds: TypeAlias = Annotated[
    tuple[str, ...], _items(lambda item: parse_seed(item, 0), "`host`, `host:port` or `[v6]:port`")
]
