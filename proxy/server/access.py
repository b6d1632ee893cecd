"""Access control for write RPCs, based on `proxy.allowed_writers`.

Callers are identified only by the certificate from the TLS handshake. Request metadata is never
trusted, so a forwarded write is attributed to the router, which must enforce the list itself.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from proxy import errors
from proxy.server.audit import AuditLog, AuditOutcome
from proxy.server.caller import CallerInfo
from proxy.server.server_call import ServerCall
from proxy.telemetry.metrics import Metrics


class WriteGuard:
    """Authorizes writes and records their outcome in the audit log."""

    def __init__(self, allowed_writers: Sequence[str] | None, metrics: Metrics) -> None:
        """Create a guard.

        Args:
            allowed_writers: Certificate identities that may write, or None to allow every client.
            metrics: Counts denied calls.
        """
        self._writers: set[str] | None = None
        if allowed_writers is not None:
            self._writers = {_normalize(identity) for identity in allowed_writers}
        self._metrics = metrics
        self._audit_log = AuditLog()

    @contextmanager
    def authorize(self, call: ServerCall, caller: CallerInfo) -> Iterator[None]:
        """Run the body of the `with` statement only if the caller may write, and audit the result.

        Raises:
            Forbidden: The caller is not an allowed writer. Quickwit does not retry this error.
        """
        # A call that is canceled, or that fails unexpectedly, may still have committed.
        outcome = AuditOutcome.UNKNOWN
        failure = None
        try:
            self._check(call, caller)
            yield
            outcome = AuditOutcome.SUCCEEDED
        except errors.MetastoreError as error:
            failure = error
            outcome = AuditOutcome.from_error(error)
            raise
        finally:
            # This includes writes that a replica node or a router's backend has rejected.
            if outcome is AuditOutcome.DENIED:
                self._metrics.request_denied(call.method)
            self._audit_log.record(call, caller, outcome, failure)

    def _check(self, call: ServerCall, caller: CallerInfo) -> None:
        if self._writers is None:
            return
        if any(_normalize(identity) in self._writers for identity in caller.identities):
            return
        if not self._writers:
            reason = "this node is read-only because `proxy.allowed_writers` is empty"
        elif caller.identities:
            reason = f"`{caller.identity}` is not in `proxy.allowed_writers`"
        else:
            reason = "the client certificate has no DNS or URI SAN to match `proxy.allowed_writers`"
        raise errors.Forbidden(f"{call.rpc_name} requires write access, but {reason}")


def _normalize(identity: str) -> str:
    """Lowercase a DNS name. URIs are case-sensitive."""
    is_dns_name = identity.isascii() and ":" not in identity
    return identity.lower() if is_dns_name else identity
