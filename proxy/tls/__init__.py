"""TLS for the gRPC and HTTP ports: loading and reloading the files, and checking certificates."""

from proxy.tls.files import (
    TlsError,
    TlsFiles,
    TlsServer,
    TlsSettings,
    certificate_identities,
    create_context,
)

__all__ = [
    "TlsError",
    "TlsFiles",
    "TlsServer",
    "TlsSettings",
    "certificate_identities",
    "create_context",
]
