"""The subcommand `status`: what a node's status page shows, as text or JSON."""

from __future__ import annotations

import asyncio
import ssl
import sys
from argparse import Namespace
from http import client as http
from typing import Final

import msgspec

from proxy.addresses import join_address, parse_target
from proxy.config import ConfigError, NodeConfig, config_path, load_config
from proxy.status.model import Status
from proxy.status.text import render_text

_TIMEOUT: Final = 5.0
_PAUSE: Final = 2.0
_CLEAR_SCREEN: Final = "\x1b[H\x1b[2J"


async def run(options: Namespace) -> int:
    """Show the status of a node; return 1 when it is not ready or calls fail there."""
    config = load_config(config_path(options.config), is_node=False)
    connection = _connection(options.node, config)
    while options.watch:
        try:
            text, _ = await asyncio.to_thread(_read, connection, as_json=options.json)
        except ConnectionError as error:
            # What one watches for, rather than a reason to end.
            text = str(error)
        sys.stdout.write(f"{_CLEAR_SCREEN if sys.stdout.isatty() else ''}{text}\n")
        sys.stdout.flush()
        await asyncio.sleep(_PAUSE)
    text, status = await asyncio.to_thread(_read, connection, as_json=options.json)
    sys.stdout.write(f"{text}\n")
    return 0 if status.is_healthy else 1


def _connection(node: str | None, config: NodeConfig) -> http.HTTPConnection:
    """Return a connection, not opened yet, to `node` or else to the configuration's own node."""
    try:
        target = parse_target(node or join_address(config.local_address, config.rest_listen_port))
    except ValueError as error:
        raise ConfigError(f"--node: {error}") from None
    if (tls := config.rest_tls) is None:
        return http.HTTPConnection(target.host, target.port, timeout=_TIMEOUT)
    context = ssl.create_default_context(cafile=tls.ca_path or None)
    # The certificate need not be for the address by which the node is reached here.
    context.check_hostname = False
    if not tls.ca_path:
        context.verify_mode = ssl.CERT_NONE
    if tls.verify_client_cert:
        context.load_cert_chain(tls.cert_path, tls.key_path)
    return http.HTTPSConnection(target.host, target.port, timeout=_TIMEOUT, context=context)


def _read(connection: http.HTTPConnection, *, as_json: bool) -> tuple[str, Status]:
    """Return the status as text, and what it says. `ConnectionError` without an answer."""
    try:
        connection.request("GET", "/status.json")
        body = connection.getresponse().read()
        status = msgspec.json.decode(body, type=Status)
    except (OSError, http.HTTPException, msgspec.MsgspecError) as error:
        address = join_address(connection.host, connection.port)
        reason = str(error) or type(error).__name__
        if isinstance(error, http.RemoteDisconnected):
            reason = "it closed the connection; if it speaks TLS, set `rest.tls` here as well"
        elif isinstance(error, http.BadStatusLine):
            # What it holds may be binary.
            reason = "the answer is not HTTP"
        elif "WRONG_VERSION_NUMBER" in reason:
            reason = "it speaks no TLS, and `rest.tls` is set here"
        raise ConnectionError(
            f"no status from {address}: {reason}; see that a node runs there, and that this is its "
            "REST port"
        ) from error
    finally:
        connection.close()
    return msgspec.json.format(body).decode() if as_json else render_text(status), status
