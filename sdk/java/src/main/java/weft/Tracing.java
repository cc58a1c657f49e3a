package weft;

import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.TextMapGetter;
import weft.v1.Event;

/** Propagates W3C trace context through event headers if OpenTelemetry is on the class path. */
final class Tracing {
  static final String TRACEPARENT = "traceparent";

  private static final boolean IS_AVAILABLE = isAvailable();
  private static final Runnable NO_SCOPE = () -> {};

  private Tracing() {}

  /** Adds the current span to an event that has no trace context. */
  static Event inject(Event event) {
    return IS_AVAILABLE && !event.containsHeaders(TRACEPARENT) ? Bridge.inject(event) : event;
  }

  /** Makes an event's trace context current, and returns the task that restores the previous. */
  static Runnable activate(Event event) {
    return IS_AVAILABLE && event.containsHeaders(TRACEPARENT) ? Bridge.activate(event) : NO_SCOPE;
  }

  private static boolean isAvailable() {
    try {
      Class.forName("io.opentelemetry.api.trace.Span");
      return true;
    } catch (ClassNotFoundException | LinkageError absent) {
      return false;
    }
  }

  /** Holds all references to OpenTelemetry, so that they are resolved only if it is present. */
  private static final class Bridge implements TextMapGetter<Event> {
    static Event inject(Event event) {
      if (!Span.current().getSpanContext().isValid()) {
        return event;
      }
      Event.Builder traced = event.toBuilder();
      W3CTraceContextPropagator.getInstance()
          .inject(Context.current(), traced, Event.Builder::putHeaders);
      return traced.build();
    }

    static Runnable activate(Event event) {
      Context context =
          W3CTraceContextPropagator.getInstance().extract(Context.current(), event, new Bridge());
      return context.makeCurrent()::close;
    }

    @Override
    public Iterable<String> keys(Event event) {
      return event.getHeadersMap().keySet();
    }

    @Override
    public String get(Event event, String name) {
      return event.getHeadersMap().get(name);
    }
  }
}
