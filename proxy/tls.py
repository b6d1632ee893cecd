"""Loading, validation and hot reloading of TLS files for gRPC and HTTP.

As in Quickwit, the files are reloaded every `cert_poll_interval`, invalid replacements are
ignored, and only the certificates in `ca_path` are trusted. Unlike Quickwit, we also reload
`ca_path`.

`grpc` and `cryptography` are slow to import, so they are imported only where they are needed.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    import grpc

log = logging.getLogger(__name__)


class TlsError(ValueError):
    """A TLS file is missing or invalid. The message includes the config key and the path."""


class TlsSettings(Struct, frozen=True):
    """Paths of the PEM files and peer verification settings.

    Attributes:
        cert_path: Certificate chain.
        key_path: Unencrypted private key.
        ca_path: CA certificates used to verify peers.
        expected_name: Name that a client expects in the server's certificate, instead of the host
            that it connects to.
        verify_client_cert: Enables mTLS. Servers require a certificate signed by a CA in
            `ca_path`, and clients present their own.
        cert_poll_interval: Seconds between reloads.
    """

    cert_path: str = ""
    key_path: str = ""
    ca_path: str = ""
    expected_name: str | None = None
    verify_client_cert: bool = False
    cert_poll_interval: float = 300.0


@dataclass(frozen=True)
class TlsMaterial:
    """Contents of the PEM files, hidden from `repr`. A field is empty if its path is not set."""

    key: bytes = field(default=b"", repr=False)
    chain: bytes = field(default=b"", repr=False)
    roots: bytes = field(default=b"", repr=False)


class TlsFiles:
    """The last valid contents of a set of TLS files. Call `load` before any other method.

    Attributes:
        settings: File paths and verification settings.
        section: Config section to name in messages, such as `grpc.tls`.
        material: The file contents currently in use.
        generation: Incremented whenever `material` changes.
        reloads: Number of reloads that picked up new files.
        failed_reloads: Number of reloads that found invalid files.
        expiry: When the certificate expires, as a Unix timestamp, if known.
    """

    def __init__(self, settings: TlsSettings, section: str) -> None:
        self.settings = settings
        self.section = section
        self.material = TlsMaterial()
        self.generation = 0
        self.reloads = 0
        self.failed_reloads = 0
        self.expiry: float | None = None
        self._context: ssl.SSLContext | None = None

    def load(self) -> None:
        """Read and validate the files, using blocking I/O.

        Raises:
            TlsError: A file is missing or invalid.
        """
        self._activate(*self._read_and_validate())

    async def reload(self) -> bool:
        """Reload the files and return whether they changed. Invalid files are ignored."""
        try:
            material, context = await asyncio.to_thread(self._read_and_validate)
        except TlsError as error:
            self.failed_reloads += 1
            log.error("TLS reload failed; keeping the previous files", extra={"reason": str(error)})
            return False
        if material == self.material:
            return False
        self._activate(material, context)
        self.reloads += 1
        return True

    async def watch(self) -> None:
        """Reload the files every `cert_poll_interval` until canceled."""
        while True:
            await asyncio.sleep(self.settings.cert_poll_interval)
            await self.reload()

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return gRPC server credentials that use the latest certificate for new connections."""
        import grpc  # noqa: PLC0415

        def configuration() -> grpc.ServerCertificateConfiguration:
            pairs = [(self.material.key, self.material.chain)]
            return grpc.ssl_server_certificate_configuration(pairs, self.material.roots or None)

        # gRPC invokes the callback for each new connection.
        return grpc.dynamic_ssl_server_credentials(
            configuration(), configuration, self.settings.verify_client_cert
        )

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return gRPC channel credentials. A channel must be recreated to pick up a reload."""
        import grpc  # noqa: PLC0415

        is_mutual = self.settings.verify_client_cert
        return grpc.ssl_channel_credentials(
            self.material.roots or None,
            self.material.key if is_mutual else None,
            self.material.chain if is_mutual else None,
        )

    def channel_options(self) -> list[tuple[str, str]]:
        """Return the gRPC channel options that apply `expected_name`."""
        name = self.settings.expected_name
        options = ("grpc.ssl_target_name_override", "grpc.default_authority")
        return [(option, name) for option in options] if name else []

    def ssl_context(self) -> ssl.SSLContext:
        """Return an HTTP server context that uses the latest certificate for new connections."""
        context = self._server_context()
        # Disable session resumption, which would skip client certificate verification.
        context.num_tickets = 0

        def use_latest(connection: ssl.SSLObject, _name: str | None, _old: ssl.SSLContext) -> None:
            if self._context is not None:
                connection.context = self._context

        context.sni_callback = use_latest
        return context

    def _activate(self, material: TlsMaterial, context: ssl.SSLContext | None) -> None:
        self.material = material
        self._context = context
        self.generation += 1
        self.expiry = _certificate_expiry(material.chain) if material.chain else None
        if self.expiry is None:
            return
        fields = {
            "section": self.section,
            "valid_until": time.strftime("%F %R UTC", time.gmtime(self.expiry)),
        }
        if self.expiry < time.time():
            log.error(
                "TLS certificate has expired; peers will reject it until it is renewed",
                extra=fields,
            )
        else:
            log.info("TLS certificate loaded", extra=fields)

    def _read_and_validate(self) -> tuple[TlsMaterial, ssl.SSLContext | None]:
        material = self._read()
        while True:
            context = self._server_context() if self.settings.cert_path else None
            # OpenSSL reads the files itself, so retry if they changed in the meantime.
            if (reread := self._read()) == material:
                return material, context
            material = reread

    def _read(self) -> TlsMaterial:
        return TlsMaterial(
            key=self._read_pem("key_path", "PRIVATE KEY"),
            chain=self._read_pem("cert_path", "CERTIFICATE"),
            roots=self._read_pem("ca_path", "CERTIFICATE"),
        )

    def _describe(self, key: str) -> str:
        return f"`{self.section}.{key}` ({getattr(self.settings, key)})"

    def _read_pem(self, key: str, pem_label: str) -> bytes:
        path = getattr(self.settings, key)
        try:
            content = Path(path).read_bytes() if path else b""
        except OSError as error:
            raise TlsError(f"cannot read {self._describe(key)}: {error.strerror}") from None
        if path and f"{pem_label}-----".encode() not in content:
            raise TlsError(
                f"{self._describe(key)} is not a PEM file containing a {pem_label.lower()}"
            )
        return content

    def _server_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        settings = self.settings
        key = self._describe("key_path")
        cert = self._describe("cert_path")

        def reject_passphrase() -> str:
            raise TlsError(f"the private key in {key} is encrypted: store it without a passphrase")

        try:
            context.load_cert_chain(settings.cert_path, settings.key_path, reject_passphrase)
            if settings.ca_path:
                context.load_verify_locations(settings.ca_path)
        except OSError as error:
            reason = getattr(error, "reason", error.strerror)
            if reason == "KEY_VALUES_MISMATCH":
                raise TlsError(
                    f"the private key in {key} does not match the certificate in {cert}"
                ) from None
            raise TlsError(f"cannot load the `{self.section}` files: {reason}") from None
        if settings.verify_client_cert:
            context.verify_mode = ssl.CERT_REQUIRED
            # Match gRPC, which treats every certificate in `ca_path` as a trust anchor.
            context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN
        return context


@lru_cache(maxsize=256)
def certificate_identities(pem: bytes) -> tuple[str, ...]:
    """Return the URI and DNS subject alternative names of a PEM certificate.

    The common name is ignored. A certificate that cannot be parsed has no identities.
    """
    from cryptography import x509  # noqa: PLC0415

    try:
        extensions = x509.load_pem_x509_certificate(pem).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (
        ValueError,
        x509.InvalidVersion,
        x509.ExtensionNotFound,
        x509.DuplicateExtension,
        x509.UnsupportedGeneralNameType,
    ):
        return ()
    # Only URIs contain a colon. Dropping malformed names keeps one type from posing as the other.
    uris = [uri for uri in names.get_values_for_type(x509.UniformResourceIdentifier) if ":" in uri]
    dns_names = [name for name in names.get_values_for_type(x509.DNSName) if ":" not in name]
    return (*uris, *dns_names)


def _certificate_expiry(chain: bytes) -> float | None:
    """Return when the first certificate in a PEM file expires, as a Unix timestamp."""
    from cryptography import x509  # noqa: PLC0415

    try:
        return x509.load_pem_x509_certificate(chain).not_valid_after_utc.timestamp()
    except (ValueError, x509.InvalidVersion):
        # OpenSSL has already accepted the certificate, and its parser is more lenient.
        return None
