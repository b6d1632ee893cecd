"""Generates test certificates as PEM files."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from proxy.config.model import TlsSection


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

    def __init__(self, directory: Path, name: str = "ca", *, has_key_usage: bool = True) -> None:
        self._directory = directory
        self._authority = trustme.CA(organization_name=name)
        self.ca = directory / f"{name}.pem"
        self._authority.cert_pem.write_to_path(str(self.ca))
        if not has_key_usage:
            self.ca.write_bytes(_without_key_usage(self._authority))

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


def _without_key_usage(authority: trustme.CA) -> bytes:
    """Reissue a root certificate as `openssl req -x509` would, which RFC 5280 does not allow."""
    original = x509.load_pem_x509_certificate(authority.cert_pem.bytes())
    builder = x509.CertificateBuilder(
        issuer_name=original.issuer,
        subject_name=original.subject,
        public_key=original.public_key(),
        serial_number=original.serial_number,
        not_valid_before=original.not_valid_before_utc,
        not_valid_after=original.not_valid_after_utc,
        extensions=[
            extension for extension in original.extensions if extension.oid != x509.KeyUsage.oid
        ],
    )
    key = serialization.load_pem_private_key(authority.private_key_pem.bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey)
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def replace_file(path: Path, content: bytes) -> None:
    """Replace the contents of a file atomically."""
    temporary = path.with_name(path.name + ".new")
    temporary.write_bytes(content)
    temporary.replace(path)


def tls_settings(
    certificate: CertificateFiles, ca: Path, *, mutual: bool = True, name: str | None = None
) -> TlsSection:
    """Build the `grpc.tls` or `rest.tls` section of a node's configuration."""
    return TlsSection(str(certificate.cert), str(certificate.key), str(ca), name, mutual)
