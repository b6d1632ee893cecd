"""The setup that the security guide recommends: mutual TLS, and verified TLS to PostgreSQL."""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

import grpc
import pytest

from tests.support.certificates import CertificateAuthority
from tests.support.pairs import ConfiguredPair
from tests.support.programs import find_postgresql


class MutualTls:
    """A CA, with a certificate for the nodes and another for their callers.

    Attributes:
        section: The nodes' `grpc` or `rest` configuration.
        credentials: For a caller's channel.
    """

    def __init__(self, directory: Path) -> None:
        self.authority = CertificateAuthority(directory)
        node = self.authority.issue("node")
        self.section = {
            "tls": {
                "cert_path": str(node.cert),
                "key_path": str(node.key),
                "ca_path": str(self.authority.ca),
                "verify_client_cert": True,
                "cert_poll_interval": "500ms",
            }
        }
        caller = self.authority.issue("caller")
        self.credentials = grpc.ssl_channel_credentials(
            self.authority.ca.read_bytes(), caller.key.read_bytes(), caller.cert.read_bytes()
        )

    def rotate(self) -> None:
        """Replace the nodes' certificate and key."""
        self.authority.issue("node")


class TlsPair(ConfiguredPair):
    """A pair that offers TLS, unless the only PostgreSQL is the embedded build, which lacks it."""

    def __init__(self, authority: CertificateAuthority) -> None:
        super().__init__()
        self._authority = authority
        self.has_tls = False
        with suppress(pytest.skip.Exception):
            self.binaries = find_postgresql()
            self.has_tls = True

    @property
    def uri_query(self) -> str:
        """The end of a URI that verifies the server's certificate, if it has one."""
        return f"?sslmode=verify-full&sslrootcert={self._authority.ca}" if self.has_tls else ""

    def configure(self) -> None:
        """Also install a certificate, which all servers share."""
        super().configure()
        if not self.has_tls:
            return
        issued = self._authority.issue("postgres")
        self.settings["ssl"] = "on"
        for setting, source in (("ssl_cert_file", issued.cert), ("ssl_key_file", issued.key)):
            target = Path(shutil.copy(source, self.setup))
            target.chmod(0o600)
            self.chown(target)
            self.settings[setting] = str(target)
