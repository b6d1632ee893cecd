"""Container health check for the local node.

This runs every few seconds, so it is a separate program that imports only the standard library.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing
from http.client import HTTPConnection, HTTPException


def main() -> int:
    """Print the response of `/health/readyz`, and return 0 if the node is ready.

    The address comes from `QW_LISTEN_ADDRESS` and from `QW_HEALTH_LISTEN_PORT` or
    `QW_REST_LISTEN_PORT`. The check does not use TLS, so a node with `rest.tls` needs a
    health port.
    """
    host = os.environ.get("QW_LISTEN_ADDRESS", "")
    if host in ("", "0.0.0.0", "::"):  # noqa: S104 - only used for comparison
        host = "127.0.0.1"
    port = os.environ.get("QW_HEALTH_LISTEN_PORT") or os.environ.get("QW_REST_LISTEN_PORT") or 7280
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        with closing(HTTPConnection(address, timeout=3)) as connection:
            connection.request("GET", "/health/readyz")
            response = connection.getresponse()
            body = response.read().decode("utf-8", "replace")
    except (OSError, ValueError, OverflowError, HTTPException) as error:
        sys.stdout.write(f"no response from http://{address}: {error}\n")
        return 1
    sys.stdout.write(f"{body.strip()}\n")
    return 0 if response.status == 200 else 1


if __name__ == "__main__":
    sys.exit(main())
