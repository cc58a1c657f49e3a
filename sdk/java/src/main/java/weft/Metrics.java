package weft;

/**
 * Records the metrics of one topic and group. This class does nothing, and its subclass is loaded
 * only if OpenTelemetry is on the class path. A null error means success. Thread-safe.
 */
class Metrics {
  static final Metrics NONE = new Metrics();

  /** Takes an empty group for a producer or an observer. */
  static Metrics forTopic(String topic, String group) {
    return GlobalTelemetry.IS_AVAILABLE ? OpenTelemetryMetrics.create(topic, group) : NONE;
  }

  /** Counts a new connection, and returns the task that counts its end. */
  static Runnable countConnection(boolean isReconnection) {
    return GlobalTelemetry.IS_AVAILABLE
        ? OpenTelemetryMetrics.addConnection(isReconnection)
        : () -> {};
  }

  void countSent(int events, Throwable error) {}

  void recordSend(long startNanos, Throwable error) {}

  void countConsumed() {}

  void recordHandler(long startNanos, Throwable error) {}
}
