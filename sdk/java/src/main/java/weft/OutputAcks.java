package weft;

import com.google.protobuf.ByteString;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.BiConsumer;
import java.util.function.LongSupplier;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.AckAnswer;
import weft.v1.AckPublish;
import weft.v1.AckPublishFrame;
import weft.v1.AckRefusal;
import weft.v1.Output;

/**
 * Batches acks with outputs, and repeats them until they have a final result. They never become
 * plain acks. Confined to the event loop.
 */
final class OutputAcks {
  private static final int ACK_OUTPUTS_MAX = 1000;
  private static final int ACK_BYTES_MAX = 4 << 20;
  private static final int FRAME_BYTES = 1 << 20;
  private static final int FRAME_ACKS_MAX = 1000;
  private static final int FRAME_OUTPUTS_MAX = 4096;
  private static final int FRAMES_IN_FLIGHT_MAX = 4;

  private static final class PendingAck {
    final ReceivedEvent delivery;
    final AckPublish message;
    int attempts;
    boolean mayBeApplied;

    PendingAck(ReceivedEvent delivery, AckPublish message) {
      this.delivery = delivery;
      this.message = message;
    }
  }

  private final BiConsumer<List<ReceivedEvent>, WeftException> onResult;
  private final BiConsumer<ReceivedEvent, WeftException> onRejected;
  private final Deque<PendingAck> queued = new ArrayDeque<>();
  private final Map<Long, List<PendingAck>> inFlight = new LinkedHashMap<>();

  /**
   * {@code onResult} receives each ack once, with null for a success. {@code onRejected} first
   * receives each failed ack whose event is still in flight.
   */
  OutputAcks(
      BiConsumer<List<ReceivedEvent>, WeftException> onResult,
      BiConsumer<ReceivedEvent, WeftException> onRejected) {
    this.onResult = onResult;
    this.onRejected = onRejected;
  }

  /** Converts and validates the outputs of one ack, on the application's thread. */
  static List<Output> encode(List<OutputEvent> given) {
    if (given.size() > ACK_OUTPUTS_MAX) {
      String text = "the ack has %d outputs, but at most %d are allowed";
      throw Errors.permanent(Code.TOO_LARGE, text.formatted(given.size(), ACK_OUTPUTS_MAX));
    }
    List<Output> outputs = given.stream().map(OutputEvent::toProto).toList();
    long bytes = outputs.stream().mapToLong(Output::getSerializedSize).sum();
    if (bytes > ACK_BYTES_MAX) {
      throw Errors.tooLarge("ack", bytes, "output_bytes_max", ACK_BYTES_MAX);
    }
    return outputs;
  }

  /** Returns the events whose acks wait for a stream. */
  List<ReceivedEvent> queuedDeliveries() {
    return queued.stream().map(ack -> ack.delivery).toList();
  }

  boolean isEmpty() {
    return queued.isEmpty() && inFlight.isEmpty();
  }

  void add(ReceivedEvent delivery, ByteString result, List<Output> outputs) {
    AckPublish.Builder message =
        AckPublish.newBuilder()
            .addAllRanges(OffsetRanges.of(List.of(delivery)))
            .addAllOutputs(outputs)
            .setResult(result);
    queued.add(new PendingAck(delivery, message.build()));
  }

  List<AckPublishFrame> takeFrames(LongSupplier nextRequestId) {
    List<AckPublishFrame> frames = new ArrayList<>();
    while (!queued.isEmpty() && inFlight.size() < FRAMES_IN_FLIGHT_MAX) {
      List<PendingAck> batch = takeBatch();
      AckPublishFrame.Builder frame =
          AckPublishFrame.newBuilder().setRequestId(nextRequestId.getAsLong());
      batch.forEach(ack -> frame.addAcks(ack.message));
      inFlight.put(frame.getRequestId(), batch);
      frames.add(frame.build());
    }
    return frames;
  }

  private List<PendingAck> takeBatch() {
    List<PendingAck> batch = new ArrayList<>();
    int bytes = 0;
    int outputs = 0;
    Set<Map.Entry<Integer, Long>> events = new HashSet<>();
    while (!queued.isEmpty() && batch.size() < FRAME_ACKS_MAX) {
      // A refusal names only an event, so a late ack and that of the redelivery cannot share a
      // frame.
      ReceivedEvent delivery = queued.element().delivery;
      if (!events.add(Map.entry(delivery.partition(), delivery.offset()))) {
        break;
      }
      bytes += queued.element().message.getSerializedSize();
      outputs += queued.element().message.getOutputsCount();
      if (!batch.isEmpty() && (bytes > FRAME_BYTES || outputs > FRAME_OUTPUTS_MAX)) {
        break;
      }
      batch.add(queued.remove());
    }
    return batch;
  }

  boolean awaits(long requestId) {
    return inFlight.containsKey(requestId);
  }

  /** Returns how many milliseconds to wait before the next frame. */
  long onAnswer(AckAnswer answer) {
    List<ReceivedEvent> committed = new ArrayList<>();
    List<PendingAck> retries = new ArrayList<>();
    long delayMs = 0;
    for (PendingAck ack : inFlight.remove(answer.getRequestId())) {
      WeftException error = refusalOf(ack.delivery, answer);
      if (error == null) {
        committed.add(ack.delivery);
        continue;
      }
      ack.mayBeApplied |= error.retry() == RetryClass.IF_IDEMPOTENT;
      if (!error.isRetryable() || isStale(error)) {
        reject(ack, error);
      } else {
        retries.add(ack);
        delayMs = Math.max(EventLoop.backoffMs(ack.attempts++), error.retryAfter().toMillis());
      }
    }
    requeue(retries);
    onResult.accept(committed, null);
    return delayMs;
  }

  void onStreamLost() {
    List<PendingAck> sent = inFlight.values().stream().flatMap(List::stream).toList();
    sent.forEach(ack -> ack.mayBeApplied = true);
    requeue(sent);
    inFlight.clear();
  }

  void abandon(WeftException error) {
    onStreamLost();
    onResult.accept(queued.stream().map(ack -> ack.delivery).toList(), error);
    queued.clear();
  }

  private void requeue(List<PendingAck> acks) {
    for (int index = acks.size() - 1; index >= 0; index--) {
      queued.addFirst(acks.get(index));
    }
  }

  private void reject(PendingAck ack, WeftException error) {
    if (!isStale(error)) {
      onRejected.accept(ack.delivery, error);
    }
    String text = "an earlier attempt of the ack may have taken effect: " + error.detail();
    onResult.accept(
        List.of(ack.delivery),
        ack.mayBeApplied
            ? new WeftException(Code.OUTCOME_UNKNOWN, RetryClass.IF_IDEMPOTENT, text)
            : error);
  }

  private static WeftException refusalOf(ReceivedEvent delivery, AckAnswer answer) {
    for (AckRefusal refusal : answer.getRefusedList()) {
      if (!refusal.hasRange() || OffsetRanges.contains(refusal.getRange(), delivery)) {
        return Errors.fromProto(refusal.getError());
      }
    }
    return null;
  }

  /** Returns whether the event is no longer in flight for this consumer. */
  private static boolean isStale(WeftException error) {
    return error.code() == Code.STALE_EPOCH || error.code() == Code.FAILED_PRECONDITION;
  }
}
