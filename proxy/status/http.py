"""HTTP: health for probes, metrics for Prometheus, and the status page.

Source: the paths and answers of health are Quickwit's: 200 and `true`, or 503 when the node is not
ready. Ours: the 503 says why, and `/health/readyz?verbose` shows every condition.
"""

from __future__ import annotations

import base64
import hashlib
import html
import logging
import socket
import ssl
from collections.abc import Callable
from functools import cache
from importlib import resources
from typing import Final

import msgspec
from aiohttp import http_exceptions, web

from proxy import errors
from proxy.config import NodeConfig
from proxy.routing.readiness import Readiness
from proxy.status.model import render_text
from proxy.status.page import StatusPage
from proxy.telemetry.metrics import Metrics
from proxy.tls import TlsFiles

log = logging.getLogger(__name__)

_HEADERS: Final = {
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
}
# A smaller answer fits into one packet anyway.
_COMPRESSED: Final = 1024
# By what the library's message says.
_NOT_HTTP: Final = {
    "HTTPS traffic": "it is TLS, and this port speaks plain text: set `rest.tls`, or use http://",
    "Pause on PRI": "it is HTTP/2, and this port speaks HTTP/1.1: gRPC has `grpc_listen_port`",
}


class HttpServer:
    """Listens on the REST port, with TLS if `tls` is given, and on `health.listen_port` without."""

    def __init__(
        self,
        config: NodeConfig,
        readiness: Callable[[], Readiness],
        metrics: Metrics,
        status: StatusPage,
        tls: TlsFiles | None = None,
    ) -> None:
        self.port = 0
        self._config = config
        self._readiness = readiness
        self._metrics = metrics
        self._status = status
        self._tls = tls
        self._runners: list[web.AppRunner] = []

    async def open(self) -> None:
        """Listen on the ports of the configuration. Idempotent. `Io` when one cannot be bound."""
        if self._runners:
            return
        health = [
            web.get("/health/livez", self._get_live),
            web.get("/health/readyz", self._get_ready),
        ]
        rest = [
            *health,
            web.get("/metrics", self._get_metrics),
            web.get("/", self._get_page),
            web.get("/status.json", self._get_json),
            web.get("/status.txt", self._get_text),
        ]
        context = None if self._tls is None else self._tls.ssl_context()
        config = self._config
        self.port = await self._listen("rest.listen_port", config.rest_listen_port, rest, context)
        if config.health_listen_port is not None:
            await self._listen("health.listen_port", config.health_listen_port, health, None)

    async def close(self) -> None:
        """Stop listening. Idempotent."""
        runners, self._runners = self._runners, []
        for runner in runners:
            await runner.cleanup()

    async def _listen(
        self, key: str, port: int, routes: list[web.RouteDef], tls: ssl.SSLContext | None
    ) -> int:
        """Serve on a port, 0 for any; return its number. `key` is where the port is configured."""
        app = web.Application()
        app.add_routes(routes)
        # The library logs what a client did wrong at debug level.
        _request_log.setLevel(logging.DEBUG)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=1.0, logger=_request_log)
        await runner.setup()
        self._runners.append(runner)
        host = self._config.listen_address
        try:
            # By itself asyncio takes `::` for IPv6 alone, while the gRPC port takes it for both.
            is_dual = host == "::" and socket.has_dualstack_ipv6()
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = socket.create_server((host, port), family=family, dualstack_ipv6=is_dual)
            await web.SockSite(runner, listener, ssl_context=tls).start()
        except OSError as error:
            raise errors.Io(
                f"cannot listen on {host}:{port} for HTTP ({error.strerror}): is another process "
                f"using `{key}`, and is `listen_address` one of this host"
            ) from error
        return int(runner.addresses[0][1])

    async def _get_live(self, _: web.Request) -> web.Response:
        return web.json_response(data=True)

    async def _get_ready(self, request: web.Request) -> web.Response:
        readiness = self._readiness()
        if readiness.is_ready and "verbose" not in request.query:
            return web.json_response(data=True)
        conditions = {
            name: problem or readiness.warnings.get(name) or "ok"
            for name, problem in readiness.conditions.items()
        }
        body = {
            "ready": readiness.is_ready,
            "failures": readiness.problems,
            "conditions": conditions,
        }
        return web.json_response(body, status=200 if readiness.is_ready else 503)

    async def _get_metrics(self, request: web.Request) -> web.Response:
        body, content_type = await self._metrics.render(request.headers.get("Accept", ""))
        return _answer(body, content_type)

    async def _get_page(self, _: web.Request) -> web.Response:
        page, policy = _page()
        text = html.escape(render_text(await self._status.read()))
        response = _answer(page.replace("<!--text-->", text).encode(), "text/html; charset=utf-8")
        response.headers["Content-Security-Policy"] = policy
        return response

    async def _get_json(self, _: web.Request) -> web.Response:
        return _answer(msgspec.json.encode(await self._status.read()), "application/json")

    async def _get_text(self, _: web.Request) -> web.Response:
        text = f"{render_text(await self._status.read())}\n"
        return _answer(text.encode(), "text/plain; charset=utf-8")


def _answer(body: bytes, content_type: str) -> web.Response:
    response = web.Response(body=body, headers={**_HEADERS, "Content-Type": content_type})
    if len(body) > _COMPRESSED:
        response.enable_compression()
    return response


@cache
def _page() -> tuple[str, str]:
    """Return the page, with a mark for the text for browsers without scripts, and its policy.

    The policy lets a browser load nothing but `status.json` of the same node.
    """
    folder = resources.files(__package__) / "static"
    page, style, script = (
        (folder / name).read_text("utf-8") for name in ("index.html", "status.css", "status.js")
    )
    policy = (
        f"default-src 'none'; script-src {_hash(script)}; style-src {_hash(style)}; "
        "connect-src 'self'; img-src data:; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'"
    )
    return page.replace("/*style*/", style).replace("/*script*/", script), policy


def _hash(text: str) -> str:
    digest = hashlib.sha256(text.encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"


def _shorten_bad_request(record: logging.LogRecord) -> bool:
    """Make one line of the library's trace of a request that is not HTTP; a filter of a logger.

    The trace would show what was sent, which may be a token.
    """
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, http_exceptions.HttpProcessingError):
        reasons = (why for mark, why in _NOT_HTTP.items() if mark in error.message)
        record.msg = f"HTTP request refused: {next(reasons, 'it is not HTTP/1.1')}"
        record.args = record.exc_info = record.exc_text = None
        record.levelno, record.levelname = logging.WARNING, "WARNING"
    return log.isEnabledFor(record.levelno)


_request_log = log.getChild("requests")
_request_log.addFilter(_shorten_bad_request)
