"""The address and certificate identity of a gRPC client."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self
from urllib.parse import unquote

from proxy.server.responses import Context
from proxy.tls import certificate_identities


@dataclass(frozen=True, slots=True)
class CallerInfo:
    """The client at the other end of a connection.

    Attributes:
        address: The client's `host:port`.
        identities: The URI and DNS SANs of its verified certificate. Empty without mTLS.
    """

    address: str
    identities: tuple[str, ...] = ()

    @classmethod
    def from_context(cls, context: Context) -> Self:
        """Identify the client of a call."""
        # gRPC reports the peer as a URI, such as `ipv6:%5B::1%5D:50000`.
        _, _, address = unquote(context.peer()).partition(":")
        # `peer_identities()` is unsuitable: it falls back to the common name and mixes SAN types.
        certificate = next(iter(context.auth_context().get("x509_pem_cert", ())), None)
        if certificate is None:
            return cls(address)
        return cls(address, certificate_identities(certificate))

    @property
    def host(self) -> str:
        """The client's address without the port."""
        return self.address.rpartition(":")[0]

    @property
    def identity(self) -> str | None:
        """The identities as one string for logs and messages, or None if there are none."""
        return ",".join(self.identities) or None
