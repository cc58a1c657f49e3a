"""W3C trace context. OpenTelemetry is used only if the application has imported it."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

TRACE_HEADERS = ("traceparent", "tracestate")

_inherited: ContextVar[Mapping[str, str] | None] = ContextVar("weft_trace_headers", default=None)


def uses_opentelemetry() -> bool:
    return "opentelemetry.trace" in sys.modules


def current_headers() -> Mapping[str, str] | None:
    """Returns the trace headers of the current span, or else of the event that is being handled."""
    if uses_opentelemetry():
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

        headers: dict[str, str] = {}
        TraceContextTextMapPropagator().inject(headers)
        if headers:
            return headers
    return _inherited.get()


@contextmanager
def continue_trace(topic: str, headers: Mapping[str, str]) -> Iterator[None]:
    carrier = {name: headers[name] for name in TRACE_HEADERS if name in headers}
    token = _inherited.set(carrier)
    try:
        if uses_opentelemetry():
            from opentelemetry import trace
            from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

            parent = TraceContextTextMapPropagator().extract(carrier)
            attributes = {"messaging.system": "weft", "messaging.destination.name": topic}
            tracer = trace.get_tracer("weft")
            with tracer.start_as_current_span(f"process {topic}", parent, trace.SpanKind.CONSUMER, attributes):
                yield
        else:
            yield
    finally:
        _inherited.reset(token)
