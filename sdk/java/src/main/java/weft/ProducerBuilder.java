package weft;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import weft.v1.Ack;
import weft.v1.PublishOpen;

/** Configures a {@link WeftProducer}. Created by {@link WeftClient#producer}. */
public final class ProducerBuilder {
  private final WeftClient client;
  private final PublishOpen.Builder open = PublishOpen.newBuilder();
  private String name = "";
  private int lingerMs = 20;
  private int bufferBytes = 32 << 20;
  private int timeoutMs = 120_000;
  private int handledTimeoutMs = 30_000;
  private PublishCompression compression = PublishCompression.NONE;

  ProducerBuilder(WeftClient client, String topic) {
    this.client = client;
    open.setTopic(topic).setNamespace(client.namespace()).setAck(Ack.ACK_COMMITTED);
  }

  /** Sets when a publish completes. Defaults to {@link AckLevel#COMMITTED}. */
  public ProducerBuilder ack(AckLevel level) {
    open.setAck(level.proto);
    return this;
  }

  /** Selects {@link AckLevel#HANDLED}, and waits for these groups instead of all groups. */
  public ProducerBuilder handledBy(String... groups) {
    open.clearGroups().addAllGroups(List.of(groups));
    return ack(AckLevel.HANDLED);
  }

  /** Sets how long {@link AckLevel#HANDLED} waits for the groups: up to 1 h. Defaults to 30 s. */
  public ProducerBuilder handledTimeout(Duration timeout) {
    handledTimeoutMs = Errors.millis("handledTimeout", timeout, 1, 3_600_000);
    return this;
  }

  /** Names the producer. Its first publish fences earlier producers with the same name. */
  public ProducerBuilder name(String name) {
    this.name = Objects.requireNonNull(name, "name");
    return this;
  }

  /** Sets how long to gather events while a partition has a batch in flight. Defaults to 20 ms. */
  public ProducerBuilder linger(Duration linger) {
    lingerMs = Errors.millis("linger", linger, 0, 60_000);
    return this;
  }

  /** Sets the size of pending events at which publishing blocks. Defaults to 32 MiB. */
  public ProducerBuilder bufferBytes(int bytes) {
    bufferBytes = Errors.inRange("bufferBytes", bytes, 1, Integer.MAX_VALUE);
    return this;
  }

  /** Sets how long to retry without success before pending events fail. Defaults to 120 s. */
  public ProducerBuilder deliveryTimeout(Duration timeout) {
    timeoutMs = Errors.millis("deliveryTimeout", timeout, 1, Integer.MAX_VALUE);
    return this;
  }

  /**
   * Trades CPU time for network traffic and disk space. Size limits apply before compression. A
   * node that does not support it receives the events uncompressed. Defaults to {@code NONE}.
   */
  public ProducerBuilder compression(PublishCompression compression) {
    this.compression = Objects.requireNonNull(compression, "compression");
    return this;
  }

  /** Returns the producer. An unknown topic is reported by its first publish. */
  public WeftProducer build() {
    PublishOpen.Builder request = open.clone();
    long totalTimeoutMs = timeoutMs;
    if (open.getAck() == Ack.ACK_HANDLED) {
      request.setHandledTimeoutMs(handledTimeoutMs);
      totalTimeoutMs += handledTimeoutMs;
    }
    ProducerSettings settings =
        new ProducerSettings(
            request.build(),
            name,
            lingerMs,
            bufferBytes,
            totalTimeoutMs,
            compression,
            Metrics.forTopic(open.getTopic(), ""));
    return client.track(client.producers, new WeftProducer(client, settings));
  }
}
