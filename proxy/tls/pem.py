"""Reading PEM files, with errors that name the file and never quote it."""

from __future__ import annotations

import re
import ssl
from codecs import BOM_UTF8
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_MARKER: Final = re.compile(rb"-----(BEGIN|END) ")
_MARKER_LINE: Final = re.compile(rb"-----(BEGIN|END) [^-]+-----[\0- ]*")
# OpenSSL skips a byte order mark only here: at the start of a file, and right after a block.
_SKIPPED_BOM: Final = re.compile(rb"(\A|\n-----END .*\n)" + BOM_UTF8)
# `cryptography` would try to parse a block that has been commented out.
_COMMENT: Final = re.compile(rb"^[ \t]*#.*", re.MULTILINE)


class TlsError(ValueError):
    """A TLS file is missing or invalid. The message includes the config key and the path."""


@dataclass(frozen=True)
class PemFile:
    """A file with certificates, revocation lists or a private key.

    Attributes:
        setting: The config key, URI parameter or variable that names the file.
    """

    setting: str
    path: str | Path

    def __str__(self) -> str:
        return f"`{self.setting}` ({self.path})"

    def read(self, label: str) -> bytes:
        """Return the contents without comments, and without byte order marks, which break gRPC.

        Args:
            label: What the file must contain, such as `CERTIFICATE`.

        Raises:
            TlsError: The file cannot be read, or a TLS library would overlook one of its blocks.
        """
        try:
            content = _SKIPPED_BOM.sub(rb"\1", Path(self.path).read_bytes())
        except OSError as error:
            raise TlsError(f"cannot read {self}: {error.strerror}") from None
        content = _COMMENT.sub(b"", content)
        if f"{label}-----".encode() not in content:
            raise TlsError(
                f"{self} is not a PEM file containing a {label.lower()}: it must be ASCII or "
                f"UTF-8 text, with a line such as `-----BEGIN {label}-----`"
            )
        for number, line in enumerate(content.split(b"\n"), 1):
            if not _MARKER.search(line) or _MARKER_LINE.fullmatch(line):
                continue
            if line.startswith(BOM_UTF8):
                raise TlsError(f"line {number} of {self} starts with a byte order mark: remove it")
            raise TlsError(
                f"line {number} of {self} is invalid: `-----BEGIN` and `-----END` must each have a "
                "line of their own, so add the missing newline or remove the indentation"
            )
        return content


def load_trusted(context: ssl.SSLContext, file: PemFile, label: str = "CERTIFICATE") -> None:
    """Add CA certificates or revocation lists to a context, or raise `TlsError`."""
    file.read(label)
    try:
        context.load_verify_locations(file.path)
    except OSError:
        raise TlsError(f"{file} contains an incomplete or damaged PEM block") from None


def load_key_pair(
    context: ssl.SSLContext, certificate: PemFile, key: PemFile, password: str | None = None
) -> None:
    """Give a context its own certificate, or raise `TlsError`.

    Args:
        password: Decrypts the key. If None, an encrypted key is an error.
    """
    certificate.read("CERTIFICATE")
    is_encrypted = b"ENCRYPTED" in key.read("PRIVATE KEY")

    # Without a callback, OpenSSL would prompt on the terminal.
    def get_password() -> str:
        if password is None:
            raise TlsError(f"the private key in {key} is encrypted: store it without a passphrase")
        return password

    try:
        context.load_cert_chain(certificate.path, key.path, get_password)
    except OSError as error:
        reason = getattr(error, "reason", None)
        if reason == "KEY_VALUES_MISMATCH":
            raise TlsError(
                f"the private key in {key} does not match the certificate in {certificate}"
            ) from None
        if reason not in (None, "PEM_LIB"):
            raise TlsError(f"cannot use {certificate} with {key}: {reason}") from None
        # OpenSSL does not say which of the two files it failed to parse.
        load_trusted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), certificate)
        problem = "needs a different passphrase" if is_encrypted else "is incomplete or damaged"
        raise TlsError(f"the private key in {key} {problem}") from None
