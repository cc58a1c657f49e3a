package weft;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import weft.v1.Delivery;
import weft.v1.NackFrame;
import weft.v1.Output;

/**
 * One delivery of an event to a consumer group. It is thread-safe.
 *
 * <p>Its ack deadline is extended until it is settled by {@link #ack}, {@link #nack}, {@link
 * #postpone} or {@link #park}. Only the first of these has an effect. A later ack with outputs or a
 * result, which would be dropped, throws {@code INVALID_ARGUMENT}.
 */
public final class ReceivedEvent {
  private static final int RESULT_BYTES_MAX = 4096;
  private static final int REASON_CHARS_MAX = 1024;
  private static final Duration DELAY_MAX = Duration.ofMillis((1L << 32) - 1);

  enum State {
    WAITING,
    TAKEN,
    SETTLED,
    STALE
  }

  /** Receives the settlements of deliveries. */
  interface Settler {
    CompletableFuture<Void> ack(ReceivedEvent delivery, ByteString result, List<Output> outputs);

    void nack(ReceivedEvent delivery, NackFrame nack);
  }

  /** Null for a {@link FakeDelivery}. */
  final GroupStream stream;

  final long epoch;
  final int dispatch;
  final long receivedNanos;

  // The lock of the DeliveryTable guards changes to these fields.
  volatile State state = State.WAITING;
  Thread thread;
  long takenNanos;

  /** When it became stale in its handler, or that handler last caused the nack of a redelivery. */
  long failedNanos;

  /** The handler call that is processing this delivery, or null. */
  DeliveryTable.HandlerCall call;

  CompletableFuture<Void> confirmation;

  /** The error of the latest ack whose result was too large, or null. */
  volatile WeftException resultError;

  private final Settler fake;
  private final String fakeTopic;
  private final int partition;
  private final long offset;
  private final int attempt;
  private final WeftEvent event;

  ReceivedEvent(GroupStream stream, Delivery delivery, WeftEvent event, long receivedNanos) {
    this(stream, null, null, delivery, event, receivedNanos);
  }

  ReceivedEvent(
      GroupStream stream,
      Settler fake,
      String fakeTopic,
      Delivery delivery,
      WeftEvent event,
      long receivedNanos) {
    this.stream = stream;
    this.fake = fake;
    this.fakeTopic = fakeTopic;
    this.event = event;
    this.receivedNanos = receivedNanos;
    partition = delivery.getPartition();
    offset = delivery.getOffset();
    epoch = delivery.getEpoch();
    dispatch = delivery.getDispatch();
    attempt = delivery.getAttempt();
  }

  /** Returns the event. */
  public WeftEvent event() {
    return event;
  }

  /** Returns the name of the event's topic. */
  public String topic() {
    return fake == null ? stream.topic() : fakeTopic;
  }

  /** Returns the event's partition. */
  public int partition() {
    return partition;
  }

  /** Returns the event's offset in its partition. */
  public long offset() {
    return offset;
  }

  /** Returns the number of this delivery, starting at 1. */
  public int attempt() {
    return attempt;
  }

  /** Returns whether the delivery is void, as after a crash, the timeout or a cancellation. */
  public boolean isStale() {
    return state == State.STALE;
  }

  /**
   * Acks the event. Waiting for the future is optional: it completes when the ack is committed, and
   * fails with {@code STALE_EPOCH} if the delivery is stale.
   */
  public CompletableFuture<Void> ack() {
    return ack(new byte[0]);
  }

  /**
   * Acks the event with a result for a publisher that waits with {@link AckLevel#HANDLED}.
   *
   * @throws WeftException {@code TOO_LARGE} if the result exceeds 4 KiB. If a handler lets this
   *     exception escape, the event is acked without a result, or dead-lettered if its group
   *     keeps results.
   */
  public CompletableFuture<Void> ack(byte[] result) {
    if (result.length > RESULT_BYTES_MAX) {
      resultError = Errors.tooLarge("result", result.length, "result_bytes_max", RESULT_BYTES_MAX);
      throw resultError;
    }
    return settler().ack(this, ByteString.copyFrom(result), List.of());
  }

  /**
   * Acks the event with outputs, which are published exactly once if this ack takes effect, and
   * never otherwise. If the cluster rejects them, the event is nacked and the future fails.
   *
   * @throws WeftException {@code TOO_LARGE} for more than 1,000 outputs or 4 MiB
   */
  public CompletableFuture<Void> ackAndPublish(OutputEvent... outputs) {
    return ackAndPublish(List.of(outputs));
  }

  /** Like {@link #ackAndPublish(OutputEvent...)}, with a list. */
  public CompletableFuture<Void> ackAndPublish(List<OutputEvent> outputs) {
    return ackAndPublish(outputs, new byte[0]);
  }

  /** Like {@link #ackAndPublish(OutputEvent...)}, with a result of at most 4 KiB. */
  public CompletableFuture<Void> ackAndPublish(List<OutputEvent> outputs, byte[] result) {
    if (result.length > RESULT_BYTES_MAX) {
      throw Errors.tooLarge("result", result.length, "result_bytes_max", RESULT_BYTES_MAX);
    }
    return settler().ack(this, ByteString.copyFrom(result), OutputAcks.encode(outputs));
  }

  /** Has the event redelivered after the group's backoff. */
  public void nack() {
    nack(Duration.ZERO);
  }

  /**
   * Has the event redelivered after a delay. Zero selects the group's backoff.
   *
   * @throws WeftException {@code INVALID_ARGUMENT} if the delay exceeds 49 days (2^32 - 1 ms)
   */
  public void nack(Duration delay) {
    settler().nack(this, delayedFrame(delay).build());
  }

  /**
   * Has the event redelivered after a delay, without using an attempt.
   *
   * @throws WeftException {@code INVALID_ARGUMENT} if the delay exceeds 49 days (2^32 - 1 ms)
   */
  public void postpone(Duration delay) {
    settler().nack(this, delayedFrame(delay).setPostpone(true).build());
  }

  private static NackFrame.Builder delayedFrame(Duration delay) {
    if (delay.isNegative() || delay.compareTo(DELAY_MAX) > 0) {
      throw Errors.invalid("delay is " + delay + "; use a duration from 0 to 49 days");
    }
    // The field is unsigned.
    return NackFrame.newBuilder().setDelayMs((int) delay.toMillis());
  }

  /** Moves the event to the group's dead-letter topic, with a reason. */
  public void park(String reason) {
    settler().nack(this, nackFrame(reason).setPark(true).build());
  }

  /** Rejects a further ack of a settled delivery if its content would be dropped. */
  static void checkRepeatedAck(ByteString result, List<Output> outputs) {
    if (!result.isEmpty() || !outputs.isEmpty()) {
      throw Errors.invalid(
          "the delivery is already settled; pass all outputs and the result to its first ack");
    }
  }

  private Settler settler() {
    return fake == null ? stream.table : fake;
  }

  boolean isDeletion() {
    return event.type().equals(WeftEvent.TOMBSTONE_TYPE) && event.proto().getData().isEmpty();
  }

  /** Whether a nack for another event's fault could dead-letter this one, or repeat without end. */
  boolean mustFailAlone() {
    return state == State.TAKEN && (attempt > 1 || stream.maxDeliveries == 1);
  }

  static NackFrame.Builder nackFrame(String reason) {
    int length = Math.min(reason.length(), REASON_CHARS_MAX);
    return NackFrame.newBuilder().setReason(reason.substring(0, length));
  }

  @Override
  public String toString() {
    return topic() + "/" + partition + "/" + offset + " (attempt " + attempt + ")";
  }
}
