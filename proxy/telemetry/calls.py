"""The call that is being served: its request ID, and where its time goes.

The server makes a `CallRecord` the current one for each call, and the code below adds its figures.
Logs, the slow-call warning and traces read it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property
from random import getrandbits
from typing import Final

from proxy.errors import Code
from proxy.routing.backends import BackendRole
from proxy.rpcs import Rpc

REQUEST_ID: Final = "x-request-id"

Metadata = Sequence[tuple[str, str | bytes]]

# A request ID that can be written to logs and sent to other nodes as it is.
_VALID_ID: Final = re.compile(r"[A-Za-z0-9._:/+=@~-]{1,128}")

# W3C Trace Context; a trace ID of zeros is none.
_TRACEPARENT: Final = re.compile(r"[0-9a-f]{2}-((?!0{32})[0-9a-f]{32})-[0-9a-f]{16}-[0-9a-f]{2}.*")


@dataclass
class CallRecord:
    """What is known of one call. Times are in seconds.

    pool_wait       waiting for a database connection
    database_time   with a database connection
    send_time       waiting for the caller to take the answer
    attempts        calls sent to other nodes
    served_by       the node that answered, where the call was forwarded
    may_wait        whether it waits for a database that is away; else it fails, as another node may
                    serve it
    """

    rpc: str
    metadata: Metadata = ()
    pool_wait: float = 0.0
    database_time: float = 0.0
    send_time: float = 0.0
    rows: int = 0
    messages: int = 0
    sent_bytes: int = 0
    attempts: int = 0
    served_by: str = ""
    route: str = ""
    may_wait: bool = True

    @cached_property
    def request_id(self) -> str:
        """The caller's `x-request-id` if it is valid, else a random one."""
        for key, value in self.metadata:
            if key == REQUEST_ID and isinstance(value, str) and _VALID_ID.fullmatch(value):
                return value
        return f"{getrandbits(64):016x}"

    @cached_property
    def trace_id(self) -> str:
        """The trace that the call belongs to, in hexadecimal; "" if it belongs to none."""
        for key, value in self.metadata:
            if key == "traceparent" and isinstance(value, str):
                match = _TRACEPARENT.fullmatch(value)
                return "" if match is None else match[1]
        return ""


current_call: Final[ContextVar[CallRecord | None]] = ContextVar("current_call", default=None)


class ClientObserver:
    """Is told what becomes of the calls of a routing client. By default each method does nothing.

    `route` is why a backend was chosen: `replica`, `primary`, `fallback` or `stale`. The methods
    are called in the event loop and must be quick.
    """

    def attempt_finished(
        self, rpc: Rpc, address: str, role: BackendRole, *, route: str, code: Code
    ) -> None:
        """One attempt of a call ended at a backend."""

    def retried(self, rpc: Rpc) -> None:
        """A call that failed is tried again on another backend."""

    def fallback_rejected(self, rpc: Rpc) -> None:
        """A read failed: no replica takes it, and the primaries take no more in their place."""

    def ejected(self, address: str, role: BackendRole) -> None:
        """A backend gets no calls for a while, because too many of them failed."""

    def resolve_failed(self, name: str) -> None:
        """The name of a target did not resolve."""
