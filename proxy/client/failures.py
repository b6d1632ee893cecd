"""Classifies gRPC errors.

grpcio exposes some distinctions only in its error text. Only this module matches on that text. A
peer can send any text, so it is never a reason to retry a call.
"""

from __future__ import annotations

import re
from typing import Final

import grpc

from proxy import errors
from proxy.client.client_call import ClientCall
from proxy.errors import Code
from proxy.routing.consistency import NOT_STARTED
from proxy.routing.retries import AttemptError, Failure, classify_error
from proxy.rpcs import Rpc

SEED_HINT: Final = (
    "pass the gRPC address of a metastore-proxy node (a router, replica node or primary node)"
)

_NOT_CONNECTED_PREFIX: Final = re.compile(
    r"^failed to connect to all addresses; last error: \w+: \S+ "
)
_CONNECT_FAILURES: Final = (
    "failed to connect to all addresses",
    "DNS resolution failed",
    "errors resolving",
)
_MAX_CONNECTION_AGE: Final = "max connection age"
_OVERSIZED: Final = "message larger than max"

# Fragments of grpcio's error text, and what to show instead.
_EXPLANATIONS: Final = {
    "http1.x server": "this is an HTTP port; use the gRPC port, which is one higher by default",
    "Connection refused": "connection refused; check that the node is running and that this is "
    "its gRPC port",
    "lookup failed": "cannot resolve the host name",
    "DNS resolution failed": "cannot resolve the host name",
    "WRONG_VERSION_NUMBER": "the node does not use TLS; set `grpc.tls` on both sides or neither",
    "Socket closed": "the node closed the connection; if it requires TLS, set `grpc.tls`",
    "certificate has expired": "the node's certificate or its CA has expired",
    "certificate is not yet valid": "the node's certificate is not valid yet; check the clocks",
    "CERTIFICATE_VERIFY_FAILED": "the node's certificate is not signed by a CA in `ca_path`",
    "Hostname Verification": "the node's certificate is for another name; check `expected_name`",
}
# Transport-level codes for which another backend might succeed.
_TRANSPORT_CODES: Final = frozenset(
    {Code.ABORTED, Code.DATA_LOSS, Code.INTERNAL, Code.UNIMPLEMENTED, Code.UNKNOWN}
)
# A sidecar's deliberate rejections. Every backend may send them, so their retries are limited.
_REJECTION_CODES: Final = frozenset(
    {Code.PERMISSION_DENIED, Code.RESOURCE_EXHAUSTED, Code.UNAUTHENTICATED}
)


def may_have_committed(rpc: Rpc, error: errors.MetastoreError) -> bool:
    """Return whether a call that was sent, and then failed with `error`, may have changed data.

    Only evidence rules that out: a variant that implies a rollback, or a node's report that it did
    not start the write. Quickwit's nodes send no such report.
    """
    if rpc.is_read:
        return False
    cause = error.__cause__
    trailers = cause.trailing_metadata() if isinstance(cause, grpc.aio.AioRpcError) else None
    if (NOT_STARTED, "true") in tuple(trailers or ()):
        return False
    may_be_partial = isinstance(error, rpc.errors_after_partial_commit)
    return error.has_unknown_outcome or may_be_partial


def describe_connection_error(error: grpc.aio.AioRpcError) -> str:
    """Explain briefly why a node is unreachable, with a remedy if one is known."""
    details = error.details() or error.code().name
    for fragment, explanation in _EXPLANATIONS.items():
        if fragment in details:
            return explanation
    return _NOT_CONNECTED_PREFIX.sub("", details)


def is_connect_failure(error: grpc.aio.AioRpcError) -> bool:
    """Return whether grpcio reports that it never had a connection for the call."""
    return (error.details() or "").startswith(_CONNECT_FAILURES)


def describe_missing_service(address: str, rpc: Rpc) -> str:
    """Explain UNIMPLEMENTED from a server that is not one of our nodes."""
    return (
        f"{address} does not implement {rpc.name}. If it is not a metastore node, but for example "
        f"a Quickwit searcher, {SEED_HINT}"
    )


def is_connection_recycled(error: grpc.aio.AioRpcError) -> bool:
    """Return whether a healthy node closed the connection at its `grpc.max_connection_age`."""
    return error.details() == _MAX_CONNECTION_AGE


def classify_failure(
    call: ClientCall, code: Code, details: str, encoded_error: str | bytes | None
) -> AttemptError:
    """Convert the gRPC status of a failed attempt into a metastore error.

    As in Quickwit's client, the `qw-error-bin` trailer (`encoded_error`) overrides the status code.
    Without it, CANCELLED and DEADLINE_EXCEEDED map to `Timeout`, UNAVAILABLE to `Unavailable`, and
    everything else to `Internal`.
    """
    if encoded_error is not None:
        error = errors.decode(encoded_error)
        return AttemptError(classify_error(error), error)

    message = details or code.name.lower().replace("_", " ")
    if code is Code.DEADLINE_EXCEEDED:
        return AttemptError(Failure.DEADLINE, call.timeout_error())
    if code is Code.CANCELLED:
        return AttemptError(Failure.CONNECTION, errors.Timeout(message))
    if code is Code.UNAVAILABLE:
        return AttemptError(Failure.CONNECTION, errors.Unavailable(message))
    if code in _REJECTION_CODES and _OVERSIZED not in message:
        return AttemptError(Failure.BACKEND, errors.Internal(message))
    failure = Failure.CONNECTION if code in _TRANSPORT_CODES else Failure.REQUEST
    return AttemptError(failure, errors.Internal(message))
