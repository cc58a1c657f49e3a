package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.opentelemetry.api.GlobalOpenTelemetry;
import io.opentelemetry.api.baggage.Baggage;
import io.opentelemetry.api.baggage.propagation.W3CBaggagePropagator;
import io.opentelemetry.api.trace.propagation.W3CTraceContextPropagator;
import io.opentelemetry.context.propagation.ContextPropagators;
import io.opentelemetry.context.propagation.TextMapPropagator;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.metrics.data.HistogramPointData;
import io.opentelemetry.sdk.metrics.data.LongPointData;
import io.opentelemetry.sdk.metrics.data.MetricData;
import io.opentelemetry.sdk.metrics.data.PointData;
import io.opentelemetry.sdk.testing.exporter.InMemoryMetricReader;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import weft.testing.DevCluster;
import weft.v1.Event;

public class TelemetryTest {
  private static final String TRACE = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

  private final InMemoryMetricReader reader = InMemoryMetricReader.create();

  @AfterEach
  public void reset() {
    GlobalOpenTelemetry.resetForTest();
  }

  private void installGlobally() {
    TextMapPropagator propagator =
        TextMapPropagator.composite(
            W3CTraceContextPropagator.getInstance(), W3CBaggagePropagator.getInstance());
    OpenTelemetrySdk.builder()
        .setPropagators(ContextPropagators.create(propagator))
        .setMeterProvider(SdkMeterProvider.builder().registerMetricReader(reader).build())
        .buildAndRegisterGlobal();
  }

  @Test
  public void baggageTravelsWithinTheHeaderLimits() {
    installGlobally();
    Map<String, String> received = Map.of("traceparent", TRACE, "baggage", "tenant=acme");
    Runnable restore = Tracing.activate(Event.newBuilder().putAllHeaders(received).build());
    try {
      assertEquals("acme", Baggage.current().getEntryValue("tenant"));
      assertEquals(received, Tracing.inject(Event.getDefaultInstance()).getHeadersMap());
      Event own = Event.newBuilder().putHeaders("baggage", "own=1").build();
      assertEquals("own=1", Tracing.inject(own).getHeadersOrThrow("baggage"));

      Event.Builder full = Event.newBuilder();
      while (full.getHeadersCount() < 63) {
        full.putHeaders("h" + full.getHeadersCount(), "");
      }
      assertTrue(Tracing.inject(full.build()).containsHeaders("traceparent"));
      assertFalse(Tracing.inject(full.build()).containsHeaders("baggage"));
    } finally {
      restore.run();
    }
  }

  @Test
  public void recordsMetricsIfTheProviderIsSetAfterTheFirstUse() throws InterruptedException {
    try (DevCluster cluster = DevCluster.start()) {
      try (WeftClient early = cluster.connect()) {
        early.topics().create("orders", topic -> topic.setPartitions(1));
        early.publish("orders", WeftEvent.of("a", "")).join();
      }
      installGlobally();

      try (WeftClient client = cluster.connect()) {
        client.publish("orders", WeftEvent.of("b", "")).join();
        ScriptedNode.failure(client.publish("missing", WeftEvent.of("", "")));
        CompletableFuture<Void> second = new CompletableFuture<>();
        client
            .consumer("orders", "billing")
            .start(order -> {
              if (order.offset() == 0) {
                order.ack();
                throw new IllegalStateException("sold out");
              }
              second.complete(null);
            });
        second.join();
        Map<String, Long> expected =
            Map.of(
                "weft.client.connections weft", 1L,
                "messaging.client.sent.messages orders weft", 1L,
                "messaging.client.sent.messages UNKNOWN_TOPIC missing weft", 1L,
                "messaging.client.operation.duration orders send weft", 1L,
                "messaging.client.consumed.messages billing orders weft", 2L,
                "messaging.process.duration java.lang.IllegalStateException billing orders weft",
                    1L,
                "messaging.process.duration billing orders weft", 1L);
        for (int attempt = 0; attempt < 600 && !totals().equals(expected); attempt++) {
          Thread.sleep(50);
        }
        assertEquals(expected, totals());
      }
      assertEquals(Long.valueOf(0), totals().get("weft.client.connections weft"));
    }
  }

  /** Returns the sums of counters and the counts of histograms, by name and attribute values. */
  private Map<String, Long> totals() {
    Map<String, Long> totals = new TreeMap<>();
    for (MetricData metric : reader.collectAllMetrics()) {
      for (PointData point : metric.getData().getPoints()) {
        StringBuilder key = new StringBuilder(metric.getName());
        point.getAttributes().forEach((_, value) -> key.append(' ').append(value));
        if (metric.getInstrumentationScopeInfo().getName().equals("weft")) {
          totals.put(
              key.toString(),
              point instanceof LongPointData sum
                  ? sum.getValue()
                  : ((HistogramPointData) point).getCount());
        }
      }
    }
    return totals;
  }
}
