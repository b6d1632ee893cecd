"""What the end of a failed gRPC call says, in the metastore's terms."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

import grpc

from proxy import errors
from proxy.client.call import Call
from proxy.errors import Code, MetastoreError
from proxy.routing.retries import Failure

# The library gives a call this text when its channel has no connection: then it was certainly not
# sent. With any other text it may have been.
_NO_CONNECTION: Final = "failed to connect to all addresses"
# What the library writes in front of the reason.
_PREFIX: Final = re.compile(rf"^{_NO_CONNECTION}; last error: \w+: \S+ ")
# What parts of the library's reasons mean.
_MEANINGS: Final = {
    "http1.x server": "this is its HTTP port; name the gRPC port, by default one higher",
    "Connection refused": "connection refused; see that a node runs there, and that this is its "
    "gRPC port",
    "lookup failed": "its name does not resolve; check the host",
    "DNS resolution failed": "its name does not resolve; check the host",
    "WRONG_VERSION_NUMBER": "it speaks no TLS, and this side does; set `grpc.tls` on both or none",
    "Socket closed": "it closed the connection; if it speaks TLS, set `grpc.tls` here as well",
    "CERTIFICATE_VERIFY_FAILED": "no authority of `ca_path` has signed its certificate",
    "Hostname Verification": "its certificate is for another name; see `expected_name`",
}
# Codes that come from the connection or the library: another backend may answer. Any other code
# (for a message that is too large, say) would come back from every backend.
_BACKEND_CODES: Final = frozenset(
    {Code.ABORTED, Code.DATA_LOSS, Code.INTERNAL, Code.UNIMPLEMENTED, Code.UNKNOWN}
)


@dataclass(eq=False)
class AttemptError(Exception):
    """An attempt failed. `error` is what the caller gets when the call is not repeated."""

    failure: Failure
    error: MetastoreError


def explain(error: grpc.aio.AioRpcError) -> str:
    """Return in a few words why a node cannot be reached, and what to do where that is known."""
    text = error.details() or error.code().name
    known = (meaning for part, meaning in _MEANINGS.items() if part in text)
    return next(known, _PREFIX.sub("", text))


def read_failure(call: Call, code: Code, text: str, sent: str | bytes | None) -> AttemptError:
    """Return what the gRPC status of a failed attempt means. `sent` is its `qw-error-bin`.

    Facts: the JSON in `qw-error-bin` counts whatever the status code says. Without it Quickwit's
    clients take CANCELLED and DEADLINE_EXCEEDED for `Timeout`, UNAVAILABLE for `Unavailable`, and
    every other code for `Internal`.
    """
    if sent is not None:
        error = errors.decode(sent)
        if isinstance(error, errors.TooManyRequests):
            return AttemptError(Failure.BUSY, error)
        if isinstance(error, errors.Unavailable) and call.requirements.min_lsn is not None:
            return AttemptError(Failure.BEHIND, error)
        return AttemptError(Failure.BACKEND if error.is_retryable else Failure.REQUEST, error)
    text = text or code.name.lower().replace("_", " ")
    if code is Code.DEADLINE_EXCEEDED:
        return AttemptError(Failure.LATE, call.timed_out())
    if code is Code.CANCELLED:
        return AttemptError(Failure.LOST, errors.Timeout(text))
    if code is Code.UNAVAILABLE:
        failure = Failure.UNSENT if text.startswith(_NO_CONNECTION) else Failure.LOST
        return AttemptError(failure, errors.Unavailable(text))
    failure = Failure.LOST if code in _BACKEND_CODES else Failure.REQUEST
    return AttemptError(failure, errors.Internal(text))
