"""Spans of calls: one for each call that a node serves, one for each attempt of the client.

They are recorded by OpenTelemetry once a tracer provider is installed. Without one a trace context
goes on as the caller sent it. No span holds text of a request or an error.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Final

from opentelemetry import context, trace
from opentelemetry.trace import Span, SpanKind, StatusCode, Tracer, TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from proxy import __version__
from proxy.config import ConfigError, NodeConfig
from proxy.errors import Code
from proxy.routing.backends import BackendRole
from proxy.rpcs import SERVICE, Rpc
from proxy.telemetry.calls import CallRecord, Metadata

_PROPAGATOR: Final = TraceContextTextMapPropagator()


class _Installed:
    tracer: Tracer | None = None


def install(provider: TracerProvider | None = None) -> None:
    """Record the spans of this process with `provider`, by default OpenTelemetry's global one.

    For applications that use `proxy.client` and have OpenTelemetry set up; a node exports its spans
    with `export_spans`.
    """
    provider = provider or trace.get_tracer_provider()
    _Installed.tracer = provider.get_tracer("metastore-proxy", __version__)


def uninstall() -> None:
    """Record no more spans."""
    _Installed.tracer = None


def start_server_span(call: CallRecord) -> Span | None:
    """Begin the span of a call that is served here; None when none are recorded.

    It continues the trace that the call's metadata names, and becomes the current span of this
    task. Each call has a task of its own, with which that ends.
    """
    tracer = _Installed.tracer
    if tracer is None:
        return None
    carrier = {key: value for key, value in call.metadata if isinstance(value, str)}
    # Without a parent of its own the call begins a trace, whatever is current here.
    parent = _PROPAGATOR.extract(carrier, context.Context())
    span = tracer.start_span(f"{SERVICE}/{call.rpc}", parent, SpanKind.SERVER, _describe(call.rpc))
    context.attach(trace.set_span_in_context(span))
    call.trace_id = trace.format_trace_id(span.get_span_context().trace_id)
    return span


def start_client_span(
    rpc: Rpc, address: str, role: BackendRole, *, route: str, attempt: int
) -> Span | None:
    """Begin the span of an attempt, counted from 1, below the current span; None as above."""
    tracer = _Installed.tracer
    if tracer is None:
        return None
    host, _, port = address.rpartition(":")
    attributes = _describe(rpc.name) | {
        "server.address": host.strip("[]"),
        "server.port": int(port),
        "metastore.attempt": attempt,
        "metastore.route": route,
        "metastore.backend_role": role.value,
    }
    return tracer.start_span(f"{SERVICE}/{rpc.name}", kind=SpanKind.CLIENT, attributes=attributes)


def _describe(rpc: str) -> dict[str, str | int]:
    return {"rpc.system.name": "grpc", "rpc.method": f"{SERVICE}/{rpc}"}


def inject(span: Span | None, metadata: Metadata) -> Metadata:
    """Return the metadata of a request whose receiver continues `span`."""
    if span is None:
        return metadata
    carrier: dict[str, str] = {}
    _PROPAGATOR.inject(carrier, trace.set_span_in_context(span))
    kept = (item for item in metadata if item[0] not in _PROPAGATOR.fields)
    return (*kept, *carrier.items())


def end_span(span: Span | None, code: Code, call: CallRecord | None = None) -> None:
    """End a span with the code of its call, and with where the time of a served call went."""
    if span is None:
        return
    span.set_attribute("rpc.response.status_code", code.name)
    if code is not Code.OK:
        span.set_attribute("error.type", code.name)
        span.set_status(StatusCode.ERROR)
    if call is not None:
        span.set_attribute("metastore.pool_wait_seconds", call.pool_wait)
        span.set_attribute("metastore.database_seconds", call.database_time)
    span.end()


@asynccontextmanager
async def export_spans(config: NodeConfig, timeout: float = 3.0) -> AsyncIterator[None]:
    """Export the spans of this process by OTLP; the last ones within `timeout` seconds of the end.

    A call never waits for the collector: spans beyond the queue's length are dropped. `OTEL_*` are
    read by OpenTelemetry's SDK, which is an optional package: `ConfigError` without it.
    """
    transport = config.tracing.protocol.removesuffix("/protobuf")
    try:
        from opentelemetry.sdk import trace as sdk  # noqa: PLC0415
        from opentelemetry.sdk.resources import OTELResourceDetector, Resource  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415

        otlp = import_module(f"opentelemetry.exporter.otlp.proto.{transport}.trace_exporter")
    except ImportError as error:
        raise ConfigError(
            "traces are to be exported, but OpenTelemetry's SDK is not installed: "
            "pip install 'metastore-proxy[otlp]'"
        ) from error
    node = {
        "service.name": "metastore-proxy",
        "service.version": __version__,
        "service.instance.id": config.node_id,
        "metastore.role": config.role.value,
        "metastore.cluster_id": config.cluster_id,
    }
    # The environment's attributes take precedence over the node's, these over the SDK's.
    resource = Resource.create(node).merge(OTELResourceDetector().detect())
    provider = sdk.TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(otlp.OTLPSpanExporter()))
    install(provider)
    try:
        yield
    finally:
        uninstall()
        # A daemon thread, because a collector that hangs must not keep the process.
        ending = threading.Thread(target=provider.shutdown, name="span-export", daemon=True)
        ending.start()
        await asyncio.to_thread(ending.join, timeout)
