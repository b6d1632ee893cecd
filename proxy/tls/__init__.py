"""TLS files and certificate checks for the gRPC and HTTP ports, PostgreSQL and OTLP."""

from proxy.tls.files import (
    TlsFiles,
    TlsServer,
    TlsSettings,
    certificate_identities,
    create_context,
)
from proxy.tls.pem import PemFile, TlsError, load_key_pair, load_trusted

__all__ = [
    "PemFile",
    "TlsError",
    "TlsFiles",
    "TlsServer",
    "TlsSettings",
    "certificate_identities",
    "create_context",
    "load_key_pair",
    "load_trusted",
]
