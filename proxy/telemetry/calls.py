"""Per-request telemetry: request IDs, timings and the client's observer interface.

The server sets `current_call` for each request, and lower layers add their measurements to it. Logs
and traces read the result.
"""

from __future__ import annotations

import re
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property
from random import getrandbits
from typing import Final

from proxy.errors import Code
from proxy.routing.backends import BackendRole
from proxy.rpcs import Metadata, Rpc

REQUEST_ID: Final = "x-request-id"


# Request IDs that are safe to log and forward without escaping.
_VALID_ID: Final = re.compile(r"[A-Za-z0-9._:/+=@~-]{1,128}")

# W3C Trace Context, in which an all-zero trace ID is invalid.
_TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-((?!0{32})[0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}.*")


@dataclass
class CallRecord:
    """Measurements for one gRPC call.

    Attributes:
        pool_wait: Seconds spent waiting for a database connection.
        database_time: Seconds spent holding a database connection.
        send_time: Seconds spent waiting for the caller to read the response.
        rows: Rows read from the database.
        messages: Response messages sent.
        sent_bytes: The total size of those messages.
        buffered_bytes: The memory that a list takes for data that it has not sent yet: a batch of
            rows, or a forwarded stream's buffer and receive window.
        attempts: Attempts to forward the call to another node.
        has_left_node: Whether the call has had a database connection, or has been forwarded. Until
            then, a write has certainly changed nothing.
        served_by: The node that served a forwarded call.
        route: Why that node was selected.
    """

    rpc_name: str
    metadata: Metadata = ()
    pool_wait: float = 0.0
    database_time: float = 0.0
    send_time: float = 0.0
    rows: int = 0
    messages: int = 0
    sent_bytes: int = 0
    buffered_bytes: int = 0
    attempts: int = 0
    has_left_node: bool = False
    served_by: str = ""
    route: str = ""

    @cached_property
    def request_id(self) -> str:
        """The caller's `x-request-id` if it is valid, otherwise a random ID."""
        for key, value in self.metadata:
            if key == REQUEST_ID and isinstance(value, str) and _VALID_ID.fullmatch(value):
                return value
        return f"{getrandbits(64):016x}"

    @cached_property
    def trace_id(self) -> str:
        """The hexadecimal trace ID, or an empty string if the call is not part of a trace."""
        for key, value in self.metadata:
            if key == "traceparent" and isinstance(value, str):
                match = _TRACEPARENT.fullmatch(value)
                return "" if match is None else match[1]
        return ""


current_call: Final[ContextVar[CallRecord | None]] = ContextVar("current_call", default=None)


class ClientObserver:
    """Receives a client's routing events. Override the methods that you need.

    The methods run on the event loop and must not block.
    """

    def attempt_finished(
        self, rpc: Rpc, address: str, role: BackendRole, *, route: str, code: Code
    ) -> None:
        """Handle the completion of one attempt.

        Args:
            route: Why the backend was selected: `replica`, `primary`, `fallback` or `stale`.
        """

    def retried(self, rpc: Rpc) -> None:
        """Handle the retry of a failed call on another backend."""

    def fallback_rejected(self, rpc: Rpc) -> None:
        """Handle a read that found no eligible replica and exceeded the fallback limit."""

    def ejected(self, address: str, role: BackendRole) -> None:
        """Handle the temporary ejection of a backend by its circuit breaker."""

    def resolve_failed(self, name: str) -> None:
        """Handle a failed DNS lookup."""
