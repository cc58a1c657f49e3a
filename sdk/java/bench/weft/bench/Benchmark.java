package weft.bench;

import io.nats.client.Connection;
import io.nats.client.ConsumeOptions;
import io.nats.client.JetStream;
import io.nats.client.Message;
import io.nats.client.MessageConsumer;
import io.nats.client.Nats;
import io.nats.client.Options;
import io.nats.client.api.AckPolicy;
import io.nats.client.api.ConsumerConfiguration;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.function.IntFunction;
import java.util.stream.IntStream;
import weft.GroupConsumer;
import weft.WeftClient;
import weft.WeftEvent;

/** Measures publish and consume-with-ack throughput of this SDK or of NATS JetStream's client. */
public final class Benchmark {
  private static final String NAME = "bench";
  private static final byte[] DATA = new byte[128];
  private static final String[] KEYS =
      IntStream.range(0, 1000).mapToObj(index -> "key-" + index).toArray(String[]::new);

  /** Both clients have this many publishes, and this many deliveries, in flight. */
  private static final int WINDOW = 4096;

  private record Rates(long publish, long consume) {}

  private Benchmark() {}

  /** Takes the arguments {@code weft|nats ADDRESS EVENTS}, and prints the rates as JSON. */
  public static void main(String[] arguments) throws Exception {
    int events = Integer.parseInt(arguments[2]);
    Rates rates =
        switch (arguments[0]) {
          case "weft" -> weft(arguments[1], events);
          case "nats" -> nats(arguments[1], events);
          default -> throw new IllegalArgumentException("the system must be weft or nats");
        };
    System.out.println(
        "{\"publish_per_s\":" + rates.publish() + ",\"consume_per_s\":" + rates.consume() + "}");
  }

  private static Rates weft(String address, int events) throws InterruptedException {
    try (WeftClient client = WeftClient.connect(address)) {
      long published =
          publish(
              events, index -> client.publish(NAME, WeftEvent.of(KEYS[index % KEYS.length], DATA)));

      long startNanos = System.nanoTime();
      CountDownLatch remaining = new CountDownLatch(events);
      GroupConsumer consumer =
          client.consumer(NAME, NAME).prefetch(WINDOW).start(_ -> remaining.countDown());
      remaining.await();
      consumer.close();
      return new Rates(published, rate(events, startNanos));
    }
  }

  private static Rates nats(String address, int events) throws Exception {
    Connection connection = Nats.connect(Options.builder().server(address).build());
    try {
      JetStream stream = connection.jetStream();
      long published = publish(events, _ -> stream.publishAsync(NAME, DATA));

      long startNanos = System.nanoTime();
      CountDownLatch remaining = new CountDownLatch(events);
      ConsumerConfiguration durable =
          ConsumerConfiguration.builder()
              .durable(NAME)
              .ackPolicy(AckPolicy.Explicit)
              .maxAckPending(-1)
              .build();
      MessageConsumer consumer =
          stream
              .getStreamContext(NAME)
              .createOrUpdateConsumer(durable)
              .consume(
                  ConsumeOptions.builder().batchSize(WINDOW).build(),
                  (Message message) -> {
                    message.ack();
                    remaining.countDown();
                  });
      remaining.await();
      connection.flush(Duration.ofSeconds(30));
      consumer.stop();
      return new Rates(published, rate(events, startNanos));
    } finally {
      connection.close();
    }
  }

  private static long publish(int events, IntFunction<CompletableFuture<?>> send) {
    long startNanos = System.nanoTime();
    Queue<CompletableFuture<?>> receipts = new ArrayDeque<>();
    for (int index = 0; index < events; index++) {
      if (receipts.size() == WINDOW) {
        receipts.remove().join();
      }
      receipts.add(send.apply(index));
    }
    receipts.forEach(CompletableFuture::join);
    return rate(events, startNanos);
  }

  private static long rate(int events, long startNanos) {
    return Math.round(events * 1e9 / (System.nanoTime() - startNanos));
  }
}
