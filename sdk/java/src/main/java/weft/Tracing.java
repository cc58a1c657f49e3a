package weft;

import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.Context;
import io.opentelemetry.context.propagation.TextMapGetter;
import io.opentelemetry.context.propagation.TextMapPropagator;
import java.nio.charset.StandardCharsets;
import java.util.HashMap;
import java.util.Map;
import weft.v1.Event;
import weft.v1.RawHeader;

/**
 * Passes context through event headers if OpenTelemetry is on the class path. It uses the global
 * propagator, or W3C trace context if the application has configured none.
 */
final class Tracing {
  static final String TRACEPARENT = "traceparent";

  private static final Runnable NO_SCOPE = () -> {};
  private static final int HEADERS_MAX = 64;
  private static final int HEADERS_BYTES_MAX = 16 << 10;

  private Tracing() {}

  /**
   * Adds the current context to an event, whose own headers win. Baggage, and then the trace
   * context, is left out if it would make the event exceed the header limits.
   */
  static Event inject(Event event) {
    Map<String, String> added = GlobalTelemetry.IS_AVAILABLE ? Bridge.currentHeaders() : Map.of();
    if (added.isEmpty()) {
      return event;
    }
    if (event.containsHeaders(TRACEPARENT)) {
      added.remove("tracestate");
    }
    added.keySet().removeIf(event::containsHeaders);

    Event traced = event.toBuilder().putAllHeaders(added).build();
    if (!fitsHeaderLimits(traced) && added.containsKey("baggage")) {
      traced = traced.toBuilder().removeHeaders("baggage").build();
    }
    return fitsHeaderLimits(traced) ? traced : event;
  }

  /** Makes an event's context current, and returns the task that restores the previous one. */
  static Runnable activate(Event event) {
    boolean mayHaveContext = GlobalTelemetry.IS_AVAILABLE && event.getHeadersCount() > 0;
    return mayHaveContext ? Bridge.activate(event) : NO_SCOPE;
  }

  private static boolean fitsHeaderLimits(Event event) {
    long bytes = 0;
    for (Map.Entry<String, String> header : event.getHeadersMap().entrySet()) {
      bytes += utf8Length(header.getKey()) + utf8Length(header.getValue());
    }
    for (RawHeader header : event.getRawHeadersList()) {
      bytes += utf8Length(header.getName()) + header.getValue().size();
    }
    int count = event.getHeadersCount() + event.getRawHeadersCount();
    return count <= HEADERS_MAX && bytes <= HEADERS_BYTES_MAX;
  }

  private static int utf8Length(String text) {
    return text.getBytes(StandardCharsets.UTF_8).length;
  }

  /** Holds all references to OpenTelemetry, so that they are resolved only if it is present. */
  private static final class Bridge implements TextMapGetter<Event> {
    static Map<String, String> currentHeaders() {
      Context context = Context.current();
      if (context == Context.root()) {
        return Map.of();
      }
      Map<String, String> headers = new HashMap<>();
      propagator().inject(context, headers, Map::put);
      return headers;
    }

    static Runnable activate(Event event) {
      return propagator().extract(Context.current(), event, new Bridge()).makeCurrent()::close;
    }

    private static TextMapPropagator propagator() {
      TextMapPropagator global =
          GlobalTelemetry.Instance.get().getPropagators().getTextMapPropagator();
      return global.fields().isEmpty() ? W3CTraceContextPropagator.getInstance() : global;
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
