"""Checks that peers can use a node's certificate, and determines how long they can.

This module is slow to import, so `proxy.tls.files` imports it only when TLS is configured.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

# OpenSSL's parser is more lenient, so files that it has accepted can still raise these.
PARSE_ERRORS: Final = (
    ValueError,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
_HANDSHAKE_TIMEOUT_SECONDS: Final = 10.0
_PEM_HEADER: Final = b"-----BEGIN CERTIFICATE-----"


def first_to_expire(chain: bytes, roots: bytes) -> x509.Certificate | None:
    """Return the certificate that expires first on the path from the leaf to its root CA.

    Other CAs in the files do not count. If there are several paths, as during a CA renewal, the
    one that stays valid the longest is used.

    Args:
        chain: The PEM certificate, followed by any intermediate CA certificates.
        roots: The trusted PEM certificates, if any.

    Returns:
        None if the leaf cannot be parsed, and the leaf itself if it is not valid yet.
    """
    certificates = _parse(chain)
    if not certificates:
        return None
    if certificates[0].not_valid_before_utc.timestamp() > time.time():
        return certificates[0]
    return _first_to_expire(certificates[0], [*certificates[1:], *_parse_roots(roots)])


def _first_to_expire(
    certificate: x509.Certificate, authorities: Sequence[x509.Certificate]
) -> x509.Certificate:
    if _is_issued_by(certificate, certificate):
        return certificate
    # Removing each certificate that has been visited ends cycles of cross-signed CAs.
    remaining = [authority for authority in authorities if authority != certificate]
    paths = [
        _first_to_expire(issuer, remaining)
        for issuer in remaining
        if _is_issued_by(certificate, issuer)
    ]
    longest_path = max(paths, key=_expiry, default=certificate)
    return min(certificate, longest_path, key=_expiry)


def _expiry(certificate: x509.Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _parse(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except PARSE_ERRORS:
        return []


def _parse_roots(pem: bytes) -> list[x509.Certificate]:
    """Parse each certificate separately, because a bundle may include a malformed one."""
    blocks = pem.split(_PEM_HEADER)[1:]
    return [certificate for block in blocks for certificate in _parse(_PEM_HEADER + block)]


def describe_subject(certificate: x509.Certificate) -> str:
    """Return the distinguished name, or the serial number if the name cannot be decoded."""
    try:
        return certificate.subject.rfc4514_string()
    except PARSE_ERRORS:
        # Names are decoded on first use, and older CAs encode them in Latin-1.
        return f"serial number {certificate.serial_number:X}"


def missing_usage(chain: bytes, *, is_client: bool) -> str | None:
    """Return `serverAuth` or `clientAuth` if the leaf's extended key usage rules it out.

    Args:
        chain: A server's PEM certificate, followed by any intermediate CA certificates.
        is_client: Whether the server also presents the certificate to other servers.
    """
    try:
        extensions = x509.load_pem_x509_certificate(chain).extensions
        usages = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (*PARSE_ERRORS, x509.ExtensionNotFound):
        return None
    if ExtendedKeyUsageOID.SERVER_AUTH not in usages:
        return "serverAuth"
    if is_client and ExtendedKeyUsageOID.CLIENT_AUTH not in usages:
        return "clientAuth"
    return None


def handshake_failure(key: bytes, chain: bytes, roots: bytes, *, is_mutual: bool) -> str | None:
    """Connect a gRPC client to a gRPC server over loopback, and return why it fails, if it does.

    gRPC has its own TLS library, which supports fewer certificates than Python's and rejects most
    of the others only during a handshake. This function blocks.

    Args:
        key: The PEM private key.
        chain: The PEM certificate, followed by any intermediate CA certificates.
        roots: The PEM certificates that both sides trust.
        is_mutual: Whether the client presents the certificate too.
    """
    certificates = _parse(chain)
    if not certificates:
        return None
    leaf = certificates[0]
    name = _host_name(leaf)
    if name is None:
        return "it names no host: add a DNS name or IP address as a subject alternative name"

    server_credentials = grpc.ssl_server_credentials([(key, chain)], roots, is_mutual)
    client_credentials = grpc.ssl_channel_credentials(roots)
    if is_mutual:
        client_credentials = grpc.ssl_channel_credentials(roots, key, chain)
    error = _call_own_server(server_credentials, client_credentials, name)
    if error is None:
        return None
    # The client sees only a closed socket if the server cannot sign with its key.
    return _describe_unsupported_key(leaf) or error


def _call_own_server(
    server_credentials: grpc.ServerCredentials,
    client_credentials: grpc.ChannelCredentials,
    name: str,
) -> str | None:
    options = [("grpc.ssl_target_name_override", name), ("grpc.enable_http_proxy", 0)]
    with ThreadPoolExecutor(max_workers=1) as executor:
        server = grpc.server(executor, options=[("grpc.so_reuseport", 0)])
        try:
            port = server.add_secure_port("127.0.0.1:0", server_credentials)
        except RuntimeError:
            return "it cannot be loaded: check that its key usage includes `digitalSignature`"
        server.start()
        try:
            with grpc.secure_channel(f"127.0.0.1:{port}", client_credentials, options) as channel:
                method: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
                    "/Tls/Check"
                )
                method(b"", timeout=_HANDSHAKE_TIMEOUT_SECONDS)
        except grpc.RpcError as error:
            # The call fails in any case, because the server has no methods. A timeout on a busy
            # machine says nothing about the certificate.
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                reason = str(error.details()).rpartition("OPENSSL_internal:")[2]
                return (
                    f"a test connection failed ({reason.removesuffix(': OK')}): check that the "
                    "file includes all intermediate CAs, and that its root CA is in `ca_path`"
                )
        finally:
            server.stop(grace=None).wait()
    return None


def _host_name(certificate: x509.Certificate) -> str | None:
    """Return any name that gRPC's host name verification accepts for a certificate."""
    names: list[object] = []
    with suppress(*PARSE_ERRORS, x509.ExtensionNotFound):
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        names += extension.value.get_values_for_type(x509.DNSName)
        names += extension.value.get_values_for_type(x509.IPAddress)
    with suppress(*PARSE_ERRORS):
        common_names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        names += [name.value for name in common_names]
    return str(names[0]) if names else None


def _describe_unsupported_key(certificate: x509.Certificate) -> str | None:
    try:
        key = certificate.public_key()
    except (ValueError, UnsupportedAlgorithm):
        return None
    if isinstance(key, rsa.RSAPublicKey):
        return None
    if isinstance(key, ec.EllipticCurvePublicKey):
        if isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1):
            return None
        algorithm = f"ECDSA {key.curve.name}"
    else:
        algorithm = type(key).__name__.removesuffix("PublicKey")
    return f"{algorithm} keys are not supported: use RSA, or ECDSA with P-256 or P-384"
