"""Generates test certificates as PEM files."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import trustme

from proxy.tls import TlsSettings


@dataclass(frozen=True)
class CertificateFiles:
    """The paths of a certificate and its private key."""

    cert: Path
    key: Path


class CertificateAuthority:
    """A throwaway CA.

    Attributes:
        ca: Path of the root certificate that peers must trust.
    """

    def __init__(self, directory: Path, name: str = "ca") -> None:
        self._directory = directory
        self._authority = trustme.CA(organization_name=name)
        self.ca = directory / f"{name}.pem"
        self._authority.cert_pem.write_to_path(str(self.ca))

    def issue(
        self, name: str, *identities: str, not_after: datetime | None = None
    ) -> CertificateFiles:
        """Issue a certificate, replacing any earlier one of the same name.

        Args:
            name: Base name of the `.crt` and `.key` files.
            *identities: Subject alternative names. Defaults to 127.0.0.1.
            not_after: Expiration time.
        """
        certificate = self._authority.issue_cert(
            *(identities or ("127.0.0.1",)),
            not_before=datetime(2019, 1, 1, tzinfo=UTC),
            not_after=not_after,
        )
        issued = CertificateFiles(self._directory / f"{name}.crt", self._directory / f"{name}.key")
        replace_file(issued.cert, b"".join(blob.bytes() for blob in certificate.cert_chain_pems))
        replace_file(issued.key, certificate.private_key_pem.bytes())
        return issued


def replace_file(path: Path, content: bytes) -> None:
    """Replace the contents of a file atomically."""
    temporary = path.with_name(path.name + ".new")
    temporary.write_bytes(content)
    temporary.replace(path)


def tls_settings(
    certificate: CertificateFiles, ca: Path, *, mutual: bool = True, name: str | None = None
) -> TlsSettings:
    """Build the `grpc.tls` or `rest.tls` section of a node's configuration."""
    return TlsSettings(str(certificate.cert), str(certificate.key), str(ca), name, mutual)
