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
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from proxy.tls.pem import PemFile, TlsError, load_key_pair, load_trusted

if TYPE_CHECKING:
    import grpc

log = logging.getLogger(__name__)

# The thresholds of the MetastoreProxyCertificateExpiring warning. The smaller one applies.
_RENEWAL_MARGIN_SECONDS: Final = 14 * 86400
_RENEWAL_MARGIN_RATIO: Final = 0.2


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


class TlsServer(Enum):
    """The kind of server that presents a certificate, which determines how it is validated."""

    GRPC = auto()
    HTTP = auto()


@dataclass(frozen=True)
class Validity:
    """The validity period of the certificate in a chain that expires first, which may be a CA.

    Attributes:
        subject: That certificate's distinguished name.
        start: Unix time at which it became valid.
        expiry: Unix time at which it expires.
    """

    subject: str
    start: float
    expiry: float

    @property
    def lifetime(self) -> float:
        """The length of the period in seconds."""
        return self.expiry - self.start

    @property
    def renew_by(self) -> float:
        """The Unix time after which renewal is overdue."""
        return self.expiry - min(_RENEWAL_MARGIN_SECONDS, _RENEWAL_MARGIN_RATIO * self.lifetime)

    def describe(self) -> str:
        """Return a sentence fragment with the subject and the period."""
        return (
            f"`{self.subject}` is valid from {_format_time(self.start)} "
            f"to {_format_time(self.expiry)}"
        )


class _DelegatingContext(ssl.SSLContext):
    """Makes asyncio accept each connection with the latest context.

    A resumed session skips certificate verification, so sessions must not outlive a CA. They belong
    to the context that accepted the connection, even if `sni_callback` then switches to another.
    """

    get_latest: Callable[[], ssl.SSLContext]

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self.get_latest().wrap_bio(*args, **options)


class TlsFiles:
    """The last valid contents of a set of TLS files. Call `load` before any other method.

    Attributes:
        settings: File paths and verification settings.
        section: Config section to name in messages, such as `grpc.tls`.
        server: The server that presents the certificate, or None if only a client uses the files.
        material: The file contents currently in use, with renewed CAs before their predecessors.
        generation: Incremented whenever `material` changes.
        reloads: Number of reloads that picked up new files.
        failed_reloads: Number of reloads that found invalid files.
        validity: When the certificate chain expires, if known.
    """

    def __init__(
        self, settings: TlsSettings, section: str, server: TlsServer | None = None
    ) -> None:
        self.settings = settings
        self.section = section
        self.server = server
        self.material = TlsMaterial()
        self.generation = 0
        self.reloads = 0
        self.failed_reloads = 0
        self.validity: Validity | None = None
        self._context: ssl.SSLContext | None = None
        self._read_at = 0.0

    def load(self) -> None:
        """Read and validate the files, using blocking I/O.

        An expired certificate is only logged, so that it can be renewed without a restart.

        Raises:
            TlsError: A file is missing or invalid.
        """
        material, context = self._read_with_context()
        validity = _read_validity(material)
        self._check_server(material, validity)
        self._activate(material, context, validity)

    async def reload(self) -> bool:
        """Reload the files and return whether they changed. Invalid files are ignored."""
        try:
            material, context = await asyncio.to_thread(self._read_with_context)
            if material == self.material:
                return False
            validity = await asyncio.to_thread(_read_validity, material)
            if validity is not None and not _is_current(validity):
                raise TlsError(
                    f"the certificate in {self._file('cert_path')} is not currently valid: "
                    f"{validity.describe()}"
                )
            await asyncio.to_thread(self._check_server, material, validity)
        except TlsError as error:
            self.failed_reloads += 1
            log.error(
                "TLS reload failed; keeping the previous files: %s",
                error,
                extra={"reason": str(error)},
            )
            return False
        self._activate(material, context, validity)
        self.reloads += 1
        return True

    async def watch(self) -> None:
        """Reload the files every `cert_poll_interval` and when a CA expires, until canceled."""
        from proxy.tls import certificates  # noqa: PLC0415

        while True:
            expiry = certificates.next_expiry(self.material.roots, after=self._read_at)
            await asyncio.sleep(min(self.settings.cert_poll_interval, expiry - time.time()))
            await self.reload()

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return gRPC server credentials that use the latest certificate for new connections."""
        import grpc  # noqa: PLC0415

        served = self.material

        def configuration() -> grpc.ServerCertificateConfiguration:
            pairs = [(served.key, served.chain)]
            return grpc.ssl_server_certificate_configuration(pairs, served.roots or None)

        # gRPC calls this for each new connection, one at a time. Given a configuration, it frees
        # the previous one, and crashes if another thread is just starting a handshake with that.
        # Workaround for grpcio 1.86.1: see `test_nodes_stay_up_and_level_off`, which
        # `make test-faults` runs at length. The crash is a race, so one pass proves little.
        def changed_configuration() -> grpc.ServerCertificateConfiguration | None:
            nonlocal served
            if self.material is served:
                return None
            served = self.material
            return configuration()

        return grpc.dynamic_ssl_server_credentials(
            configuration(),
            # The stubs omit None, which grpcio documents.
            changed_configuration,  # type: ignore[arg-type]
            self.settings.verify_client_cert,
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
        """Return an HTTP server context that uses the latest files for new connections."""
        context = _DelegatingContext(ssl.PROTOCOL_TLS_SERVER)
        context.get_latest = lambda: self._context or self._server_context()
        return context

    def _activate(
        self, material: TlsMaterial, context: ssl.SSLContext | None, validity: Validity | None
    ) -> None:
        self.material = material
        self._context = context
        self.generation += 1
        self.validity = validity
        if validity is None:
            return
        fields = {
            "section": self.section,
            "subject": validity.subject,
            "valid_until": _format_time(validity.expiry),
        }
        if validity.expiry < time.time():
            log.error(
                "TLS certificate has expired; peers will reject it until it is renewed: %s",
                validity.subject,
                extra=fields,
            )
        else:
            log.info("TLS certificate loaded: %s", validity.subject, extra=fields)

    def _check_server(self, material: TlsMaterial, validity: Validity | None) -> None:
        """Raise `TlsError` if the certificate loads, but connections that use it would fail."""
        if self.server is None:
            return
        from proxy.tls import certificates  # noqa: PLC0415

        cert = self._file("cert_path")
        # With mTLS, nodes and their command-line tools present the gRPC certificate as clients.
        is_mutual = self.server is TlsServer.GRPC and self.settings.verify_client_cert
        if usage := certificates.missing_usage(material.chain, is_client=is_mutual):
            raise TlsError(
                f"the extended key usage of the certificate in {cert} lacks `{usage}`: reissue it "
                f"with `serverAuth`{' and `clientAuth`' if is_mutual else ''}"
            )
        if self.server is not TlsServer.GRPC or validity is None or not _is_current(validity):
            return
        # Without mTLS, clients may trust a CA that this node does not know.
        roots = material.roots if is_mutual else material.roots + b"\n" + material.chain
        if failure := certificates.handshake_failure(
            material.key, material.chain, roots, is_mutual=is_mutual
        ):
            raise TlsError(f"gRPC cannot use the certificate in {cert}: {failure}")

    def _read_with_context(self) -> tuple[TlsMaterial, ssl.SSLContext | None]:
        self._read_at = time.time()
        material = self._read()
        while True:
            context = self._server_context() if self.settings.cert_path else None
            if context is None and self.settings.ca_path:
                # gRPC would only fail to connect.
                load_trusted(create_context(), self._file("ca_path"))
            # OpenSSL reads the files itself, so retry if they changed in the meantime.
            if (reread := self._read()) == material:
                return _with_renewed_roots(material), context
            material = reread

    def _read(self) -> TlsMaterial:
        return TlsMaterial(
            key=self._read_pem("key_path", "PRIVATE KEY"),
            chain=self._read_pem("cert_path", "CERTIFICATE"),
            roots=self._read_pem("ca_path", "CERTIFICATE"),
        )

    def _file(self, key: str) -> PemFile:
        return PemFile(f"{self.section}.{key}", getattr(self.settings, key))

    def _read_pem(self, key: str, pem_label: str) -> bytes:
        file = self._file(key)
        return file.read(pem_label) if file.path else b""

    def _server_context(self) -> ssl.SSLContext:
        context = create_context(is_server=True)
        # This disables session resumption for TLS 1.3. Python cannot do so for TLS 1.2.
        context.num_tickets = 0
        settings = self.settings
        load_key_pair(context, self._file("cert_path"), self._file("key_path"))
        if settings.ca_path:
            load_trusted(context, self._file("ca_path"))
        if settings.verify_client_cert:
            context.verify_mode = ssl.CERT_REQUIRED
        return context


def create_context(*, is_server: bool = False) -> ssl.SSLContext:
    """Return a context that verifies certificates alike on every Python version, and has no CAs.

    Since Python 3.13, `ssl.create_default_context` enforces RFC 5280 strictly. It rejects
    certificates that libpq, curl and gRPC accept, such as those of a CA without a key usage.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    # Match gRPC and curl, which trust a configured CA even if it is not a root.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


@lru_cache(maxsize=256)
def certificate_identities(pem: bytes) -> tuple[str, ...]:
    """Return the URI and DNS subject alternative names of a PEM certificate.

    The common name is ignored. A certificate that cannot be parsed has no identities.
    """
    from cryptography import x509  # noqa: PLC0415

    from proxy.tls.certificates import PARSE_ERRORS  # noqa: PLC0415

    try:
        extensions = x509.load_pem_x509_certificate(pem).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (*PARSE_ERRORS, x509.ExtensionNotFound):
        return ()
    # Only URIs contain a colon. Dropping malformed names keeps one type from posing as the other.
    uris = [uri for uri in names.get_values_for_type(x509.UniformResourceIdentifier) if ":" in uri]
    dns_names = [name for name in names.get_values_for_type(x509.DNSName) if ":" not in name]
    return (*uris, *dns_names)


def _with_renewed_roots(material: TlsMaterial) -> TlsMaterial:
    if not material.roots:
        return material
    from proxy.tls import certificates  # noqa: PLC0415

    return replace(material, roots=certificates.prefer_renewals(material.roots, material.chain))


def _read_validity(material: TlsMaterial) -> Validity | None:
    if not material.chain:
        return None
    from proxy.tls import certificates  # noqa: PLC0415

    certificate = certificates.first_to_expire(material.chain, material.roots)
    if certificate is None:
        return None
    return Validity(
        certificates.describe_subject(certificate),
        certificate.not_valid_before_utc.timestamp(),
        certificate.not_valid_after_utc.timestamp(),
    )


def _is_current(validity: Validity) -> bool:
    return validity.start <= time.time() < validity.expiry


def _format_time(timestamp: float) -> str:
    return time.strftime("%F %R UTC", time.gmtime(timestamp))
