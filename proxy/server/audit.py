"""The audit log: one line for each administrative change and each denied write.

Lines identify their target but never include request documents or error messages, which can
contain source credentials and user data.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterator
from enum import StrEnum, auto
from typing import Final
from urllib.parse import quote

import msgspec
from google.protobuf.message import Message

from proxy import errors
from proxy.ids import MAX_IDENTIFIER_CHARS, index_uid_text
from proxy.server.caller import CallerInfo
from proxy.server.server_call import ServerCall

# `configure_logs` keeps this logger enabled at every log level. All lines use the INFO level,
# because repeated warnings are filtered out.
log = logging.getLogger("proxy.audit")

# The other writes are routine split and shard traffic, which is logged only when it is denied.
AUDITED_RPCS: Final = frozenset(
    {
        "CreateIndex",
        "UpdateIndex",
        "DeleteIndex",
        "AddSource",
        "UpdateSource",
        "ToggleSource",
        "DeleteSource",
        "ResetSourceCheckpoint",
        "CreateIndexTemplate",
        "DeleteIndexTemplates",
        "CreateDeleteTask",
        "VerifyCache",
    }
)

# Denials are limited per caller and RPC, so that one noisy client cannot hide other attempts.
DENIALS_PER_WINDOW: Final = 10
DENIAL_WINDOW_SECONDS: Final = 10.0

# Limits on the parsing and log volume that a rejected request can cause.
_MAX_REJECTED_REQUEST_BYTES: Final = 64 * 1024
_MAX_REJECTED_TARGET_CHARS: Final = 600


class AuditOutcome(StrEnum):
    """The result of a write.

    Attributes:
        SUCCEEDED: The change was committed.
        DENIED: The caller or the node is not allowed to write.
        FAILED: The request was rejected for another reason, and nothing changed.
        UNKNOWN: The call was canceled or interrupted, so the change may have been committed.
    """

    SUCCEEDED = auto()
    DENIED = auto()
    FAILED = auto()
    UNKNOWN = auto()

    @classmethod
    def from_error(cls, error: errors.MetastoreError) -> AuditOutcome:
        """Return the outcome of a write that raised `error`."""
        if isinstance(error, errors.Forbidden):
            return cls.DENIED
        # Quickwit retries exactly those errors that leave the transaction in doubt.
        return cls.UNKNOWN if error.is_transient else cls.FAILED


class AuditLog:
    """Writes audit lines. Only denials are rate-limited."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._window_started = clock()
        self._denials_in_window: Counter[tuple[str, str | None, str]] = Counter()
        self._suppressed_denials = 0

    def record(
        self,
        call: ServerCall,
        caller: CallerInfo,
        outcome: AuditOutcome,
        error: errors.MetastoreError | None = None,
    ) -> None:
        """Log a finished write if it is subject to auditing."""
        if outcome is AuditOutcome.DENIED:
            if not self._admit_denial(call, caller):
                self._suppressed_denials += 1
                return
        elif call.rpc_name not in AUDITED_RPCS:
            return
        # In JSON logs, `target` is the name of the logger, as it is in Quickwit.
        fields: dict[str, object] = {
            "rpc": call.rpc_name,
            "resource": _describe_target(call, outcome),
            "outcome": outcome.value,
            "peer": caller.address,
            "identity": caller.identity,
            "request_id": call.request_id,
        }
        if error is not None:
            fields["error"] = error.variant
        if self._suppressed_denials:
            fields["suppressed_denials"] = self._suppressed_denials
            self._suppressed_denials = 0
        log.info("audit", extra=fields)

    def _admit_denial(self, call: ServerCall, caller: CallerInfo) -> bool:
        now = self._clock()
        if now - self._window_started >= DENIAL_WINDOW_SECONDS:
            self._window_started = now
            self._denials_in_window.clear()
        key = (caller.host, caller.identity, call.rpc_name)
        self._denials_in_window[key] += 1
        return self._denials_in_window[key] <= DENIALS_PER_WINDOW


def _describe_target(call: ServerCall, outcome: AuditOutcome) -> str | None:
    """Return what a request applies to, such as `index/logs:<ULID> source/kafka`.

    If the change may have been committed, the description is never shortened, so that padding a
    request cannot hide its target.
    """
    if not call.payload:
        return None
    is_rejected = outcome in (AuditOutcome.DENIED, AuditOutcome.FAILED)
    if is_rejected and len(call.payload) > _MAX_REJECTED_REQUEST_BYTES:
        return f"(request of {len(call.payload)} bytes)"
    try:
        target = " ".join(_resources(call.decode_request()))
    except (errors.InvalidArgument, msgspec.DecodeError, RecursionError):
        return "(malformed request)"
    if is_rejected:
        target = target[:_MAX_REJECTED_TARGET_CHARS]
    return target or None


class _IndexId(msgspec.Struct):
    index_id: str


class _SourceId(msgspec.Struct):
    source_id: str


class _TemplateId(msgspec.Struct):
    template_id: str


def _resources(request: Message) -> Iterator[str]:
    """Yield the indexes, sources and templates that a request names."""
    for field, value in request.ListFields():
        for item in value if field.is_repeated else [value]:
            match field.name:
                case "index_uid":
                    index_id, _, ulid = index_uid_text(item).partition(":")
                    yield f"{_resource('index', index_id)}:{ulid}"
                case "index_config_json":
                    yield _resource("index", msgspec.json.decode(item, type=_IndexId).index_id)
                case "source_id":
                    yield _resource("source", item)
                case "source_config_json" | "source_configs_json":
                    yield _resource("source", msgspec.json.decode(item, type=_SourceId).source_id)
                case "template_ids":
                    yield _resource("template", item)
                case "index_template_json":
                    template = msgspec.json.decode(item, type=_TemplateId)
                    yield _resource("template", template.template_id)
                case "subrequests":
                    yield from _resources(item)


def _resource(kind: str, identifier: str) -> str:
    # Percent-encoding leaves valid IDs unchanged, and keeps others from forging lines or fields.
    return f"{kind}/{quote(identifier[:MAX_IDENTIFIER_CHARS], safe='')}"
