"""Checks that peers can use a node's certificate, and determines how long they can.

This module is slow to import, so `proxy.tls.files` imports it only when TLS is configured.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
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


def prefer_renewals(roots: bytes, chain: bytes) -> bytes:
    """Return a CA bundle in which no certificate hides its renewal from gRPC.

    Among CAs with the same name and key, gRPC picks one without looking at their dates: the first
    in a small bundle, and any in a large one. Call this again at the `next_expiry`.

    Workaround for grpcio 1.86.1: see `test_expiry_of_a_renewed_ca_needs_no_reload`.

    Args:
        roots: The trusted PEM certificates.
        chain: This process's own PEM certificates, if any.
    """
    versions_by_authority: defaultdict[Hashable, list[bytes]] = defaultdict(list)
    for block in _split_bundle(roots):
        versions_by_authority[_identify_authority(block)].append(block)
    own_certificates = _parse(chain)
    blocks = []
    for versions in versions_by_authority.values():
        if len(set(versions)) == 1:
            blocks.append(versions[0])
        else:
            needed = _needed_versions(_parse(b"".join(versions)), own_certificates)
            blocks.extend(certificate.public_bytes(Encoding.PEM) for certificate in needed)
    return b"".join(blocks)


def _identify_authority(pem: bytes) -> Hashable:
    """Return a value that a CA certificate shares only with its renewals."""
    try:
        certificate = x509.load_pem_x509_certificate(pem)
        key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return certificate.subject, certificate.issuer, key
    except (*PARSE_ERRORS, UnsupportedAlgorithm):
        return pem


def _needed_versions(
    versions: Sequence[x509.Certificate], issued: Sequence[x509.Certificate]
) -> list[x509.Certificate]:
    """Return a CA's valid certificates, starting with the one that lasts longest.

    A peer's certificate may fit only one of them, by naming its serial number or key ID. If that is
    true of one in `issued`, its CA stays even after it has expired, so that the expiry is reported.
    """
    valid = sorted(filter(_is_valid_now, versions), key=_expiry, reverse=True)
    orphans = [own for own in issued if not any(_is_issued_by(own, version) for version in valid)]
    required = [
        version for version in versions if any(_is_issued_by(own, version) for own in orphans)
    ]
    return [*valid, *required] or list(versions)


def next_expiry(roots: bytes, *, after: float) -> float:
    """Return the first Unix time after `after` at which a CA in a bundle expires, or infinity."""
    expiries = map(_expiry, _parse_roots(roots))
    return min((expiry for expiry in expiries if expiry > after), default=math.inf)


def _is_valid_now(certificate: x509.Certificate) -> bool:
    return certificate.not_valid_before_utc.timestamp() <= time.time() < _expiry(certificate)


def first_to_expire(chain: bytes, roots: bytes) -> x509.Certificate | None:
    """Return the certificate that expires first on the path from the leaf to its root CA.

    Other CAs in the files do not count. If several CAs fit, the path is the one that gRPC takes:
    through the first in `roots`, or else the first in `chain`, whether or not that has expired.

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
    return _first_to_expire(certificates[0], [*_parse_roots(roots), *certificates[1:]])


def _first_to_expire(
    certificate: x509.Certificate, authorities: Sequence[x509.Certificate]
) -> x509.Certificate:
    if _is_issued_by(certificate, certificate):
        return certificate
    # Removing each certificate that has been visited ends cycles of cross-signed CAs.
    remaining = [authority for authority in authorities if authority != certificate]
    for issuer in remaining:
        if _is_issued_by(certificate, issuer):
            return min(certificate, _first_to_expire(issuer, remaining), key=_expiry)
    return certificate


def _expiry(certificate: x509.Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    # A certificate can also name its issuer's serial number or key ID, which a renewal may change.
    with suppress(*PARSE_ERRORS, x509.ExtensionNotFound):
        named = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        if named.authority_cert_serial_number not in (None, issuer.serial_number):
            return False
        key_id = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
        return named.key_identifier in (None, key_id.digest)
    return True


def _parse(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except PARSE_ERRORS:
        return []


def _parse_roots(pem: bytes) -> list[x509.Certificate]:
    """Parse each certificate separately, because a bundle may include a malformed one."""
    return [certificate for block in _split_bundle(pem) for certificate in _parse(block)]


def _split_bundle(pem: bytes) -> list[bytes]:
    """Split a file before each certificate. The first part is whatever precedes them."""
    preamble, *blocks = pem.split(_PEM_HEADER)
    return [preamble, *(_PEM_HEADER + block for block in blocks)]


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
