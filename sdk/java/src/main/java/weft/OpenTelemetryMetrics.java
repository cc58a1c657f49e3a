package weft;

import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.common.AttributesBuilder;
import io.opentelemetry.api.metrics.DoubleHistogram;
import io.opentelemetry.api.metrics.LongCounter;
import io.opentelemetry.api.metrics.LongUpDownCounter;
import io.opentelemetry.api.metrics.Meter;
import java.util.List;

/** Records to the global meter provider, even if the application sets it after connecting. */
final class OpenTelemetryMetrics extends Metrics {
  private static final Attributes SYSTEM =
      Attributes.builder().put("messaging.system", "weft").build();
  private static final List<Double> BOUNDS_SECONDS =
      List.of(0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0);

  private static volatile Instruments latest;

  private final Attributes attributes;
  private final Attributes sendAttributes;

  private OpenTelemetryMetrics(String topic, String group) {
    AttributesBuilder builder = SYSTEM.toBuilder().put("messaging.destination.name", topic);
    if (!group.isEmpty()) {
      builder.put("messaging.consumer.group.name", group);
    }
    attributes = builder.build();
    sendAttributes = attributes.toBuilder().put("messaging.operation.name", "send").build();
  }

  /** The declared type keeps the JVM from loading this class when it verifies {@link Metrics}. */
  static Metrics create(String topic, String group) {
    return new OpenTelemetryMetrics(topic, group);
  }

  static Runnable addConnection(boolean isReconnection) {
    Instruments instruments = instruments();
    instruments.connections.add(1, SYSTEM);
    if (isReconnection) {
      instruments.reconnections.add(1, SYSTEM);
    }
    return () -> instruments.connections.add(-1, SYSTEM);
  }

  @Override
  void countSent(int events, Throwable error) {
    instruments().sent.add(events, with(attributes, error));
  }

  @Override
  void recordSend(long startNanos, Throwable error) {
    instruments().sendDuration.record(secondsSince(startNanos), with(sendAttributes, error));
  }

  @Override
  void countConsumed() {
    instruments().consumed.add(1, attributes);
  }

  @Override
  void recordHandler(long startNanos, Throwable error) {
    instruments().processDuration.record(secondsSince(startNanos), with(attributes, error));
  }

  private static double secondsSince(long startNanos) {
    return (System.nanoTime() - startNanos) / 1e9;
  }

  private static Attributes with(Attributes base, Throwable error) {
    if (error == null) {
      return base;
    }
    String type =
        error instanceof WeftException own ? own.code().name() : error.getClass().getName();
    return base.toBuilder().put("error.type", type).build();
  }

  private static Instruments instruments() {
    OpenTelemetry source = GlobalTelemetry.Instance.get();
    Instruments instruments = latest;
    if (instruments == null || instruments.source != source) {
      instruments = new Instruments(source);
      latest = instruments;
    }
    return instruments;
  }

  private static final class Instruments {
    final OpenTelemetry source;
    final LongCounter sent;
    final DoubleHistogram sendDuration;
    final LongCounter consumed;
    final DoubleHistogram processDuration;
    final LongUpDownCounter connections;
    final LongCounter reconnections;

    Instruments(OpenTelemetry source) {
      this.source = source;
      Meter meter = source.getMeter("weft");
      sent =
          meter
              .counterBuilder("messaging.client.sent.messages")
              .setUnit("{message}")
              .setDescription("Events whose publish has completed or failed")
              .build();
      sendDuration =
          histogram(
              meter,
              "messaging.client.operation.duration",
              "Time from the first send of a batch to its result");
      consumed =
          meter
              .counterBuilder("messaging.client.consumed.messages")
              .setUnit("{message}")
              .setDescription("Events handed to the application")
              .build();
      processDuration = histogram(meter, "messaging.process.duration", "Duration of handler calls");
      connections =
          meter
              .upDownCounterBuilder("weft.client.connections")
              .setUnit("{connection}")
              .setDescription("Clients that are connected to a node")
              .build();
      reconnections =
          meter
              .counterBuilder("weft.client.reconnections")
              .setUnit("{connection}")
              .setDescription("Connections that replaced a lost one")
              .build();
    }

    private static DoubleHistogram histogram(Meter meter, String name, String description) {
      var builder = meter.histogramBuilder(name).setUnit("s").setDescription(description);
      try {
        builder.setExplicitBucketBoundariesAdvice(BOUNDS_SECONDS);
      } catch (NoSuchMethodError older) {
        // Before version 1.32 of the API, the provider chooses the bounds.
      }
      return builder.build();
    }
  }
}
