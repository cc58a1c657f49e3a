package weft;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import weft.WeftException.Code;
import weft.v1.Delivery;
import weft.v1.NackFrame;
import weft.v1.Output;

/**
 * Records how a handler settles a delivery, for unit tests without a cluster. As with a real
 * delivery, only the first settlement counts.
 *
 * <pre>{@code
 * FakeDelivery order = FakeDelivery.of(WeftEvent.of("customer-7", "one espresso"));
 * bill(order.delivery());
 * assertEquals("invoices", order.outputs().getFirst().topic());
 * }</pre>
 */
public final class FakeDelivery {
  /** What the handler itself has done with the delivery. */
  public enum Outcome {
    UNSETTLED,
    ACKED,
    NACKED,
    PARKED,
    POSTPONED
  }

  private final ReceivedEvent delivery;
  private Outcome outcome = Outcome.UNSETTLED;
  private ByteString result = ByteString.EMPTY;
  private List<Output> outputs = List.of();
  private NackFrame nack = NackFrame.getDefaultInstance();

  private FakeDelivery(String topic, WeftEvent event, int attempt) {
    Delivery position = Delivery.newBuilder().setAttempt(attempt).build();
    delivery = new ReceivedEvent(null, new Recorder(), topic, position, event, 0);
  }

  /** Returns the first delivery of an event from the topic {@code test}. */
  public static FakeDelivery of(WeftEvent event) {
    return of("test", event, 1);
  }

  /** Returns a delivery with a topic and an attempt, which starts at 1. */
  public static FakeDelivery of(String topic, WeftEvent event, int attempt) {
    return new FakeDelivery(topic, Objects.requireNonNull(event, "event"), attempt);
  }

  /** Returns the argument for the handler. */
  public ReceivedEvent delivery() {
    return delivery;
  }

  /** Returns the first settlement. */
  public synchronized Outcome outcome() {
    return outcome;
  }

  /** Returns the result of the ack. */
  public synchronized byte[] result() {
    return result.toByteArray();
  }

  /** Returns the events that the ack publishes. */
  public synchronized List<OutputEvent> outputs() {
    return outputs.stream()
        .map(it -> new OutputEvent(it.getNamespace(), it.getTopic(), new WeftEvent(it.getEvent())))
        .toList();
  }

  /** Returns the delay of the nack or postponement. */
  public synchronized Duration delay() {
    return Duration.ofMillis(Integer.toUnsignedLong(nack.getDelayMs()));
  }

  /** Returns the reason of the park. */
  public synchronized String reason() {
    return nack.getReason();
  }

  private final class Recorder implements ReceivedEvent.Settler {
    @Override
    public CompletableFuture<Void> ack(ReceivedEvent acked, ByteString bytes, List<Output> events) {
      synchronized (FakeDelivery.this) {
        if (outcome == Outcome.UNSETTLED) {
          outcome = Outcome.ACKED;
          result = bytes;
          outputs = events;
        } else {
          ReceivedEvent.checkRepeatedAck(bytes, events);
        }
        return outcome == Outcome.ACKED
            ? CompletableFuture.completedFuture(null)
            : CompletableFuture.failedFuture(
                Errors.permanent(Code.FAILED_PRECONDITION, acked + " is already settled"));
      }
    }

    @Override
    public void nack(ReceivedEvent nacked, NackFrame frame) {
      synchronized (FakeDelivery.this) {
        if (outcome == Outcome.UNSETTLED) {
          Outcome retried = frame.getPostpone() ? Outcome.POSTPONED : Outcome.NACKED;
          outcome = frame.getPark() ? Outcome.PARKED : retried;
          nack = frame;
        }
      }
    }
  }
}
