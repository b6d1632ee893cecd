"""Metastore errors, with their gRPC status codes and wire format.

A failed call carries one of the status codes below. Quickwit reads the full, JSON-encoded
error from the binary trailing metadata key `qw-error-bin`.

    MetastoreError
    ├── AlreadyExists(entity)                 ALREADY_EXISTS
    ├── Connection(message)                   INTERNAL            transient, outcome unknown
    ├── Db(message)                           INTERNAL            transient, outcome unknown
    ├── FailedPrecondition(entity, message)   INVALID_ARGUMENT
    ├── Forbidden(message)                    PERMISSION_DENIED
    ├── Internal(message, cause)              INTERNAL            transient, outcome unknown
    ├── InvalidArgument(message)              INVALID_ARGUMENT
    │   └── Unsupported(message)              INVALID_ARGUMENT    a newer node may succeed
    ├── InvalidPublishToken(queue_id)         INVALID_ARGUMENT
    ├── Io(message)                           INTERNAL            transient, outcome unknown
    ├── JsonDeserializeError(struct, message) INTERNAL
    ├── JsonSerializeError(struct, message)   INTERNAL
    ├── NotFound(entity)                      NOT_FOUND
    ├── Timeout(message)                      DEADLINE_EXCEEDED   transient, outcome unknown
    ├── TooManyRequests()                     RESOURCE_EXHAUSTED
    └── Unavailable(message)                  UNAVAILABLE         transient, outcome unknown

Quickwit retries the transient errors. "Outcome unknown" means that the variant does not tell
whether a write was committed. Nodes decide by `is_transient`, and applications by `is_retryable`,
never by the message. Quickwit reports some invalid requests as INTERNAL; see `effective_code`.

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
UPGRADE_HINT: Final = "if it comes from a newer Quickwit, upgrade metastore-proxy"
MAY_HAVE_COMMITTED_NOTE: Final = "the write may have been committed"
_UNSUPPORTED_KEY: Final = "unsupported"
# Quickwit's `Internal` messages for invalid requests. Its own nodes give no other indication.
_INVALID_REQUEST_MESSAGES: Final = frozenset(
    {
        "failed to build `list_indexes_metadata` SQL query",
        "failed to build `list_index_stats` SQL query",
        "invalid request: neither `index_id` nor `index_uid` is set",
    }
)
_FOREIGN_KEY_VIOLATION: Final = "23503"
# `lc_messages` translates PostgreSQL's message, but not the constraint's name within it.
_FOREIGN_KEY_FRAGMENTS: Final = ("violates foreign key constraint", "_index_uid_fkey")

# gRPC drops trailing metadata above 8 KiB, so long strings and ID lists are truncated. Each error
# is sent twice: as base64-encoded JSON and as a percent-encoded status message.
MAX_TEXT_BYTES: Final = 1024
_MAX_ESCAPED_TEXT_BYTES: Final = 1280
MAX_IDS_BYTES: Final = 1024
MAX_STATUS_BYTES: Final = 2560
_PRINTABLE: Final = "".join(map(chr, range(0x20, 0x7F)))


class Code(IntEnum):
    """gRPC's status codes, with their standard names and numbers."""

    # Defined here so that I/O-free modules need not import grpc.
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


# The subject of an error in Quickwit's format, such as `{"index": {"index_id": "web-logs"}}`.
# Use the functions below to create one.
Entity: TypeAlias = Annotated[
    dict[str, dict[str, object]], msgspec.Meta(min_length=1, max_length=1)
]


def index(index_id: str) -> Entity:
    """Return the entity for an index."""
    return {"index": {"index_id": index_id}}


def source(index_id: str, source_id: str) -> Entity:
    """Return the entity for a source."""
    return {"source": {"index_id": index_id, "source_id": source_id}}


def shard(queue_id: str) -> Entity:
    """Return the entity for a shard, whose queue ID is `<index_uid>/<source_id>/<shard_id>`."""
    return {"shard": {"queue_id": queue_id}}


def splits(split_ids: Sequence[str]) -> Entity:
    """Return the entity for a list of splits."""
    return {"splits": {"split_ids": list(split_ids)}}


def index_template(template_id: str) -> Entity:
    """Return the entity for an index template."""
    return {"index_template": {"template_id": template_id}}


def checkpoint_delta(index_id: str, source_id: str) -> Entity:
    """Return the entity for the checkpoint delta in a publish request."""
    return {"checkpoint_delta": {"index_id": index_id, "source_id": source_id}}


def _truncate(value: Any) -> Any:
    """Truncate a string, an ID list or an entity so that it fits in the trailing metadata."""
    if isinstance(value, dict):
        return {key: _truncate(item) for key, item in value.items()}
    return _truncate_ids(value) if isinstance(value, list) else _truncate_text(str(value))


def _truncate_text(text: str) -> str:
    raw = text.encode("utf-8", "replace")
    prefix = raw[:MAX_TEXT_BYTES].decode("utf-8", "ignore")
    # A control character takes six bytes in JSON.
    while len(msgspec.json.encode(prefix)) > _MAX_ESCAPED_TEXT_BYTES:
        prefix = prefix[: len(prefix) // 2]
    size = len(prefix.encode())
    return prefix if size == len(raw) else f"{prefix}... ({len(raw)} bytes)"


def _truncate_ids(ids: Sequence[str]) -> list[str]:
    for count, size in enumerate(accumulate(len(msgspec.json.encode(item)) for item in ids)):
        if size > MAX_IDS_BYTES:
            return [*ids[:count], f"... and {len(ids) - count} more"]
    return list(ids)


def _format_field(value: str | Entity) -> str:
    """Format an error field for display. An entity becomes "source `web-logs/kafka`"."""
    if isinstance(value, str):
        return value
    ((kind, names),) = value.items()
    parts = [", ".join(name) if isinstance(name, list) else str(name) for name in names.values()]
    return f"{kind.replace('_', ' ')} `{'/'.join(parts)}`"


# The public subclasses of `MetastoreError` by name.
_VARIANTS: Final[dict[str, Any]] = {}


class MetastoreError(Exception):
    """Base class of all errors that are returned to callers.

    Each subclass is a dataclass that mirrors one variant of Quickwit's error enum. The client sets
    the attributes below on the errors that it raises.

    Attributes:
        may_have_committed: Whether the call was a write that may have taken effect, in whole or in
            part, or may still do so. If false, the call has changed nothing.
        served_by: The responding node's ID or address. Empty if no node responded.
        route: Why that node was selected: `replica`, `primary`, `fallback` or `stale`.
        lag: An upper bound on the age of that node's data in seconds, if known.
    """

    code: ClassVar[Code]
    # The format string for the error message.
    template: ClassVar[str]
    # Whether the JSON content is the only field's value, rather than an object.
    is_newtype: ClassVar[bool] = False
    may_have_committed: bool = False
    served_by = ""
    route = ""
    lag: float | None = None
    # Set by a node that is healthy, but has no room for the request.
    is_overload = False

    def __init_subclass__(cls) -> None:
        if cls.__module__ == __name__ and not cls.__name__.startswith("_"):
            _VARIANTS[cls.__name__] = cls

    def __post_init__(self) -> None:
        self._content = {name: _truncate(value) for name, value in vars(self).items()}
        vars(self).update(self._content)
        super().__init__(*self._content.values())

    @property
    def variant(self) -> str:
        """The name of the variant in Quickwit's enum."""
        return type(self).__name__

    @property
    def effective_code(self) -> Code:
        """The code for metrics and logs. Unlike `code`, it never blames a node for bad input."""
        return Code.INVALID_ARGUMENT if self._is_invalid_request() else self.code

    @property
    def is_retryable(self) -> bool:
        """Whether sending the same call again is safe, and may succeed after a backoff."""
        if self.may_have_committed:
            return False
        return self.is_transient or isinstance(self, TooManyRequests)

    @property
    def is_transient(self) -> bool:
        """Whether a node, database or connection failed. Base retries on `is_retryable`."""
        return self.has_unknown_outcome and not self._is_invalid_request()

    @property
    def has_unknown_outcome(self) -> bool:
        """Whether this variant can follow a commit. See `may_have_committed` for a given call."""
        return isinstance(self, _UnknownOutcome)

    def _is_invalid_request(self) -> bool:
        """Return whether the request is at fault, although `code` indicates a server error."""
        return False

    def to_json(self) -> bytes:
        """Encode the error for the `qw-error-bin` metadata key."""
        content = self.args[0] if self.is_newtype else self._content
        return msgspec.json.encode({self.variant: content} if self.args else self.variant)

    def __str__(self) -> str:
        text = self.template.format_map(
            {key: _format_field(value) for key, value in self._content.items()}
        )
        return f"{text}; {MAY_HAVE_COMMITTED_NOTE}" if self.may_have_committed else text


class _UnknownOutcome(MetastoreError):
    """The base class of errors after which a write may have been committed."""


@dataclass(eq=False)
class _EntityError(MetastoreError):
    entity: Entity
    is_newtype = True


class AlreadyExists(_EntityError):
    """The entity being created already exists."""

    code = Code.ALREADY_EXISTS
    template = "{entity} already exist(s)"


class NotFound(_EntityError):
    """The entity does not exist. An index may also have been recreated with another UID."""

    code = Code.NOT_FOUND
    template = "{entity} not found"


@dataclass(eq=False)
class FailedPrecondition(MetastoreError):
    """The entity exists, but its state does not allow the operation."""

    entity: Entity
    message: str
    code = Code.INVALID_ARGUMENT
    template = "precondition failed for {entity}: {message}"


@dataclass(eq=False)
class _MessageError(MetastoreError):
    message: str


class Connection(_MessageError, _UnknownOutcome):
    """The node could not connect to the database."""

    code = Code.INTERNAL
    template = "connection error: {message}"


class Db(_MessageError, _UnknownOutcome):
    """The database returned an error that has no more specific variant.

    Attributes:
        sqlstate: PostgreSQL's error code. Quickwit's wire format has no field for it, so it is None
            except on the node that ran the statement.
    """

    code = Code.INTERNAL
    template = "database error: {message}"
    sqlstate: str | None = None

    def _is_invalid_request(self) -> bool:
        # For example, opening a shard of an index that has been deleted.
        if self.sqlstate is not None:
            return self.sqlstate == _FOREIGN_KEY_VIOLATION
        return any(fragment in self.message for fragment in _FOREIGN_KEY_FRAGMENTS)


class Forbidden(_MessageError):
    """The client or node is read-only, or the caller is not allowed to write."""

    code = Code.PERMISSION_DENIED
    template = "access forbidden: {message}"


class InvalidArgument(_MessageError):
    """The request is invalid and should not be retried."""

    code = Code.INVALID_ARGUMENT
    template = "invalid argument: {message}"


class Unsupported(InvalidArgument):
    """Serving the request would mean ignoring a field, key or value that the node does not know.

    Nothing was changed, and a newer node may be able to serve the request. Quickwit has no such
    variant, so this is sent as `InvalidArgument` with an additional key that Quickwit ignores.
    """

    @classmethod
    def unknown(cls, subject: str) -> Unsupported:
        """Return the error for a subject such as "key `split_ids` in the query"."""
        return cls(f"unknown {subject}: {UPGRADE_HINT}")

    @property
    def variant(self) -> str:
        """The name of the variant in Quickwit's enum."""
        return InvalidArgument.__name__

    def to_json(self) -> bytes:
        """Encode the error for the `qw-error-bin` metadata key."""
        return msgspec.json.encode({self.variant: {**self._content, _UNSUPPORTED_KEY: True}})


class Io(_MessageError, _UnknownOutcome):
    """An I/O operation failed."""

    code = Code.INTERNAL
    template = "IO error: {message}"


@dataclass(eq=False)
class Internal(_UnknownOutcome):
    """The server encountered an internal error."""

    message: str
    cause: str = ""
    code = Code.INTERNAL
    template = "internal error: {message}; cause: `{cause}`"

    def _is_invalid_request(self) -> bool:
        return self.message in _INVALID_REQUEST_MESSAGES


@dataclass(eq=False)
class InvalidPublishToken(MetastoreError):
    """The shard is owned by a different publish token. Quickwit 0.9.0 lacks this variant."""

    queue_id: str
    code = Code.INVALID_ARGUMENT
    template = "invalid publish token for shard `{queue_id}`"


@dataclass(eq=False)
class _JsonError(MetastoreError):
    struct_name: str
    message: str
    code = Code.INTERNAL


class JsonDeserializeError(_JsonError):
    """A JSON document in the request or the database is malformed."""

    template = "failed to deserialize `{struct_name}` from JSON: {message}"

    def _is_invalid_request(self) -> bool:
        # Quickwit names a type by its full path only if the document is part of the request.
        # A newer Quickwit's document is valid, and it is this node that needs attention.
        return "::" in self.struct_name and not self.message.endswith(UPGRADE_HINT)


class JsonSerializeError(_JsonError):
    """A value could not be serialized as JSON."""

    template = "failed to serialize `{struct_name}` to JSON: {message}"


class Timeout(_MessageError, _UnknownOutcome):
    """The call did not finish in time."""

    code = Code.DEADLINE_EXCEEDED
    template = "request timed out: {message}"
    is_newtype = True


class Unavailable(_MessageError, _UnknownOutcome):
    """No node or database is currently able to serve the request."""

    code = Code.UNAVAILABLE
    template = "service unavailable: {message}"
    is_newtype = True


@dataclass(eq=False)
class TooManyRequests(MetastoreError):
    """The server is overloaded, and rejected the request without processing it."""

    code = Code.RESOURCE_EXHAUSTED
    template = "too many requests"


def status_message(error: MetastoreError) -> str:
    """Return an error's gRPC status message, truncated to `MAX_STATUS_BYTES` when encoded."""
    text = str(error)
    # gRPC percent-encodes everything except printable ASCII, which can triple the size.
    while len(quote(text, safe=_PRINTABLE)) > MAX_STATUS_BYTES:
        text = f"{text[: len(text) * 3 // 4]}..."
    return text


def decode(raw: bytes | str) -> MetastoreError:
    """Decode a `qw-error-bin` value.

    As in Quickwit's client, unrecognized values become `Internal`, so that errors from newer
    servers remain transient.
    """
    try:
        value = msgspec.json.decode(raw, type=str | dict[str, Any])
        if isinstance(value, str):
            # A variant without fields is serialized as just its name.
            value = {value: {}}
        ((name, content),) = value.items()
        variant = _VARIANTS[name]
        if variant.is_newtype:
            content = {fields(variant)[0].name: content}
        error: MetastoreError = msgspec.convert(content, variant)
        if isinstance(error, InvalidArgument) and content.get(_UNSUPPORTED_KEY):
            error = Unsupported(error.message)
    except (ValueError, KeyError, RecursionError) as cause:
        return Internal(
            "failed to deserialize error returned from server "
            f"(this can happen during rolling upgrades): {cause!r}"
        )
    return error
