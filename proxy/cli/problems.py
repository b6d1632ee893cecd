"""What the command line says of errors: what is wrong, and what to do about it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from proxy import errors
from proxy.config import ConfigError
from proxy.redaction import redact
from proxy.tls import TlsError

if TYPE_CHECKING:
    from proxy.client import ResponseInfo


class Problem(NamedTuple):
    """A line for standard error, and the exit status: 2 for wrong usage, else 1."""

    text: str
    status: int


def describe_origin(answer: ResponseInfo | errors.MetastoreError) -> str:
    """Return who gave an answer or an error, why it was that node, and how old its data is."""
    lag = "unknown" if answer.lag is None else f"{answer.lag:.3f} s"
    return f"served by {answer.served_by}, route {answer.route}, lag {lag}"


_ADVICE: Final[tuple[tuple[type[Exception], str], ...]] = (
    (errors.Connection, "see that the database runs and that its URI is right"),
    (errors.Timeout, "try again, or give it a longer --timeout"),
    (errors.TooManyRequests, "try again in a moment"),
    (errors.InvalidArgument, "see the examples of `metastore-proxy call --help`"),
)


def explain(error: Exception) -> Problem | None:
    """Return what to tell the user of an error; None for a defect of this program."""
    if isinstance(error, ConfigError | TlsError):
        return Problem(redact(str(error)), 2)
    if isinstance(error, OSError):
        return Problem(str(error), 1)
    if not isinstance(error, errors.MetastoreError):
        return None
    parts = [error.message if isinstance(error, errors.Unavailable) else str(error)]
    if error.served_by:
        parts.append(describe_origin(error))
    parts += [text for kind, text in _ADVICE if isinstance(error, kind)]
    return Problem("; ".join(parts), 1)
