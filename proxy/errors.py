"""The metastore's errors, their gRPC status and their wire form.

A failed call carries the gRPC code and message of the table below, and the compact JSON of the
error in the binary trailing metadata key `qw-error-bin`.

    MetastoreError
    ├── AlreadyExists(entity)                 ALREADY_EXISTS
    ├── Connection(message)                   INTERNAL            retryable, outcome unknown
    ├── Db(message)                           INTERNAL            retryable, outcome unknown
    ├── FailedPrecondition(entity, message)   INVALID_ARGUMENT
    ├── Forbidden(message)                    PERMISSION_DENIED
    ├── Internal(message, cause)              INTERNAL            retryable, outcome unknown
    ├── InvalidArgument(message)              INVALID_ARGUMENT
    ├── InvalidPublishToken(queue_id)         INVALID_ARGUMENT
    ├── Io(message)                           INTERNAL            retryable, outcome unknown
    ├── JsonDeserializeError(struct, message) INTERNAL
    ├── JsonSerializeError(struct, message)   INTERNAL
    ├── NotFound(entity)                      NOT_FOUND
    ├── Timeout(message)                      DEADLINE_EXCEEDED   retryable, outcome unknown
    ├── TooManyRequests()                     RESOURCE_EXHAUSTED
    └── Unavailable(message)                  UNAVAILABLE         retryable, outcome unknown

"Outcome unknown" means that a write may have happened. Retries are decided by `is_retryable`, never
by the text of a message.

Source: `MetastoreError` in Quickwit's `quickwit-proto/src/metastore/mod.rs`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from enum import IntEnum
from itertools import accumulate
from typing import Annotated, Any, ClassVar, Final, TypeAlias
from urllib.parse import quote

import msgspec

ERROR_METADATA_KEY: Final = "qw-error-bin"

# gRPC's core drops trailing metadata above 8 KiB. Texts and lists of IDs are cut so that an error
# always arrives: it travels twice, as base64 JSON and as percent-encoded status message.
MAX_TEXT_BYTES: Final = 1024
MAX_IDS_BYTES: Final = 1024
MAX_STATUS_BYTES: Final = 2560
_PRINTABLE: Final = "".join(map(chr, range(0x20, 0x7F)))


class Code(IntEnum):
    """gRPC status codes by number, so that pure modules need not import grpc."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


# What an error is about, in Quickwit's form: `{"index": {"index_id": "web-logs"}}`. The functions
# below make one.
Entity: TypeAlias = Annotated[dict[str, dict[str, Any]], msgspec.Meta(min_length=1, max_length=1)]


def index(index_id: str) -> Entity:
    """Name one index by its ID."""
    return {"index": {"index_id": index_id}}


def source(index_id: str, source_id: str) -> Entity:
    """Name one source of an index."""
    return {"source": {"index_id": index_id, "source_id": source_id}}


def shard(queue_id: str) -> Entity:
    """Name one shard by its queue ID (`<index_uid>/<source_id>/<shard_id>`)."""
    return {"shard": {"queue_id": queue_id}}


def splits(split_ids: Sequence[str]) -> Entity:
    """Name several splits."""
    return {"splits": {"split_ids": list(split_ids)}}


def index_template(template_id: str) -> Entity:
    """Name one index template."""
    return {"index_template": {"template_id": template_id}}


def checkpoint_delta(index_id: str, source_id: str) -> Entity:
    """Name the checkpoint delta that a publish request carries for a source."""
    return {"checkpoint_delta": {"index_id": index_id, "source_id": source_id}}


def _cut(value: Any) -> Any:
    """Return a text, a list of IDs or an entity, cut to what can be sent."""
    if isinstance(value, dict):
        return {key: _cut(item) for key, item in value.items()}
    return _cut_ids(value) if isinstance(value, list) else _cut_text(str(value))


def _cut_text(text: str) -> str:
    raw = text.encode("utf-8", "replace")
    kept = raw[:MAX_TEXT_BYTES].decode("utf-8", "ignore")
    # A control character takes six bytes in JSON.
    while len(msgspec.json.encode(kept)) > 1.25 * MAX_TEXT_BYTES:
        kept = kept[: len(kept) // 2]
    size = len(kept.encode())
    return kept if size == len(raw) else f"{kept}... ({len(raw)} bytes)"


def _cut_ids(ids: Sequence[str]) -> list[str]:
    for count, size in enumerate(accumulate(len(msgspec.json.encode(item)) for item in ids)):
        if size > MAX_IDS_BYTES:
            return [*ids[:count], f"... and {len(ids) - count} more"]
    return list(ids)


def _describe(value: str | Entity) -> str:
    """Return a text as it is, and an entity like `source `web-logs/kafka``."""
    if isinstance(value, str):
        return value
    ((kind, names),) = value.items()
    texts = [", ".join(name) if isinstance(name, list) else name for name in names.values()]
    return f"{kind.replace('_', ' ')} `{'/'.join(texts)}`"


# The public subclasses of `MetastoreError` by name.
_VARIANTS: Final[dict[str, Any]] = {}


class MetastoreError(Exception):
    """Base of all errors that reach a caller of the metastore. Not raised itself.

    Each variant is a dataclass with the fields of Quickwit's; `text` is its message, with the names
    of fields in braces. A variant that `is_bare` has the value of its only field for JSON.

    The routing client says who answered with the error, as it does for answers:

    served_by   the node's ID, or its address when it does not say; "" when no node answered
    route       why that node was chosen: `replica`, `primary`, `fallback` or `stale`
    lag         upper bound of the age of its data in seconds; None when unknown
    """

    code: ClassVar[Code]
    text: ClassVar[str]
    is_bare: ClassVar[bool] = False
    is_retryable: ClassVar[bool] = False
    served_by = ""
    route = ""
    lag: float | None = None

    def __init_subclass__(cls) -> None:
        if cls.__module__ == __name__ and not cls.__name__.startswith("_"):
            _VARIANTS[cls.__name__] = cls

    def __post_init__(self) -> None:
        self._content = {name: _cut(value) for name, value in vars(self).items()}
        vars(self).update(self._content)
        super().__init__(*self._content.values())

    @property
    def variant(self) -> str:
        """The name of the variant in Quickwit's enum."""
        return type(self).__name__

    def to_json(self) -> bytes:
        """Return the value of the metadata key `qw-error-bin`."""
        content = self.args[0] if self.is_bare else self._content
        return msgspec.json.encode({self.variant: content} if self.args else self.variant)

    def __str__(self) -> str:
        return self.text.format_map({key: _describe(each) for key, each in self._content.items()})


class _UnknownOutcome(MetastoreError):
    is_retryable = True


@dataclass(eq=False)
class _EntityError(MetastoreError):
    entity: Entity
    is_bare = True


class AlreadyExists(_EntityError):
    """The entity to create exists already."""

    code = Code.ALREADY_EXISTS
    text = "{entity} already exist(s)"


class NotFound(_EntityError):
    """The entity does not exist, or only another incarnation of it does."""

    code = Code.NOT_FOUND
    text = "{entity} not found"


@dataclass(eq=False)
class FailedPrecondition(MetastoreError):
    """The entity exists, but its state does not allow the operation."""

    entity: Entity
    message: str
    code = Code.INVALID_ARGUMENT
    text = "precondition failed for {entity}: {message}"


@dataclass(eq=False)
class _MessageError(MetastoreError):
    message: str


class Connection(_MessageError, _UnknownOutcome):
    """No connection to the database could be opened."""

    code = Code.INTERNAL
    text = "connection error: {message}"


class Db(_MessageError, _UnknownOutcome):
    """The database answered with an error that has no variant of its own."""

    code = Code.INTERNAL
    text = "database error: {message}"


class Forbidden(_MessageError):
    """A write was sent to a node that only reads."""

    code = Code.PERMISSION_DENIED
    text = "access forbidden: {message}"


class InvalidArgument(_MessageError):
    """The request is invalid; sending it again cannot help."""

    code = Code.INVALID_ARGUMENT
    text = "invalid argument: {message}"


class Io(_MessageError, _UnknownOutcome):
    """An input or output operation failed."""

    code = Code.INTERNAL
    text = "IO error: {message}"


@dataclass(eq=False)
class Internal(_UnknownOutcome):
    """The server failed for a reason that is not the caller's."""

    message: str
    cause: str = ""
    code = Code.INTERNAL
    text = "internal error: {message}; cause: `{cause}`"


@dataclass(eq=False)
class InvalidPublishToken(MetastoreError):
    """The publish token of the request does not own the shard."""

    queue_id: str
    code = Code.INVALID_ARGUMENT
    text = "invalid publish token for shard `{queue_id}`"


@dataclass(eq=False)
class _JsonError(MetastoreError):
    struct_name: str
    message: str
    code = Code.INTERNAL


class JsonDeserializeError(_JsonError):
    """A JSON document of a request or of the database does not have the expected form."""

    text = "failed to deserialize `{struct_name}` from JSON: {message}"


class JsonSerializeError(_JsonError):
    """A document could not be written as JSON."""

    text = "failed to serialize `{struct_name}` to JSON: {message}"


class Timeout(_MessageError, _UnknownOutcome):
    """The call did not finish in time."""

    code = Code.DEADLINE_EXCEEDED
    text = "request timed out: {message}"
    is_bare = True


class Unavailable(_MessageError, _UnknownOutcome):
    """No node or database can serve the call now."""

    code = Code.UNAVAILABLE
    text = "service unavailable: {message}"
    is_bare = True


@dataclass(eq=False)
class TooManyRequests(MetastoreError):
    """The server refused the call before it did any work for it."""

    code = Code.RESOURCE_EXHAUSTED
    text = "too many requests"


def status_message(error: MetastoreError) -> str:
    """Return the gRPC status message of an error, cut to `MAX_STATUS_BYTES` once encoded."""
    text = str(error)
    # The library percent-encodes every byte outside printable ASCII: three bytes for one.
    while len(quote(text, safe=_PRINTABLE)) > MAX_STATUS_BYTES:
        text = f"{text[: len(text) * 3 // 4]}..."
    return text


def decode(raw: bytes | str) -> MetastoreError:
    """Return the error that a `qw-error-bin` value holds.

    A value that this version does not know becomes `Internal`, as in Quickwit's client, so that
    errors of newer servers stay retryable.
    """
    try:
        value = msgspec.json.decode(raw, type=str | dict[str, Any])
        ((name, content),) = {value: {}}.items() if isinstance(value, str) else value.items()
        variant = _VARIANTS[name]
        if variant.is_bare:
            content = {fields(variant)[0].name: content}
        error: MetastoreError = msgspec.convert(content, variant)
    except (ValueError, KeyError, RecursionError) as problem:
        return Internal(
            "failed to deserialize error returned from server "
            f"(this can happen during rolling upgrades): {problem!r}"
        )
    return error
