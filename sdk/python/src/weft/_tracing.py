"""Context propagation. OpenTelemetry is used only if the application has imported it."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from .v1 import events_pb2

if TYPE_CHECKING:
    from opentelemetry.propagators.textmap import TextMapPropagator

TRACE_HEADERS = ("traceparent", "tracestate")
HEADERS_MAX = 64
HEADERS_BYTES_MAX = 16 << 10
HEADER_NAME_BYTES_MAX = 128

_inherited: ContextVar[Mapping[str, str] | None] = ContextVar("weft_trace_headers", default=None)


def uses_opentelemetry() -> bool:
    return "opentelemetry.context" in sys.modules


def _propagator() -> TextMapPropagator:
    """Returns the application's propagator, or W3C trace context if that has no fields."""
    from opentelemetry.propagate import get_global_textmap

    propagator = get_global_textmap()
    if propagator.fields:
        return propagator

    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator()


def current_headers() -> Mapping[str, str] | None:
    """Returns the headers of the current context, or else the trace headers of the event that is being handled."""
    if uses_opentelemetry():
        headers: dict[str, str] = {}
        _propagator().inject(headers)
        if headers:
            return headers
    return _inherited.get()


def add_headers(event: events_pb2.Event, context: Mapping[str, str]) -> None:
    """Adds context headers to an event, whose own headers take precedence. Omits those that exceed the limits."""
    headers = event.headers
    # The state of the current trace does not belong to the event's own trace.
    own = {*headers, *TRACE_HEADERS} if "traceparent" in headers else set(headers)
    size = sum(len(f"{name}{value}".encode()) for name, value in headers.items())
    size += sum(len(header.name.encode()) + len(header.value) for header in event.raw_headers)
    for name in sorted(context.keys() - own, key=lambda name: (name == "baggage", name)):
        grown = size + len(f"{name}{context[name]}".encode())
        has_slot = len(headers) + len(event.raw_headers) < HEADERS_MAX
        if has_slot and grown <= HEADERS_BYTES_MAX and len(name) <= HEADER_NAME_BYTES_MAX:
            headers[name] = context[name]
            size = grown


@contextmanager
def continue_trace(topic: str, headers: Mapping[str, str]) -> Iterator[None]:
    token = _inherited.set({name: headers[name] for name in TRACE_HEADERS if name in headers})
    try:
        if uses_opentelemetry():
            with _consumer_span(topic, dict(headers)):
                yield
        else:
            yield
    finally:
        _inherited.reset(token)


@contextmanager
def _consumer_span(topic: str, headers: dict[str, str]) -> Iterator[None]:
    from opentelemetry import context, trace

    attributes = {"messaging.system": "weft", "messaging.destination.name": topic}
    token = context.attach(_propagator().extract(headers, context.Context()))
    try:
        with trace.get_tracer("weft").start_as_current_span(
            f"process {topic}", None, trace.SpanKind.CONSUMER, attributes
        ):
            yield
    finally:
        context.detach(token)
