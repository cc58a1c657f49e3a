package weft;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.OptionalLong;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.DuplicateEvent;
import weft.v1.EventBatch;
import weft.v1.Handled;
import weft.v1.PublishAnswer;
import weft.v1.Receipt;
import weft.v1.RejectedEvent;

/** The batching, numbering and retry state of one partition of a producer session. Does no I/O. */
final class PartitionQueue {
  /** A partition's leader remembers the receipts of this many batches. */
  static final int WINDOW_BATCHES = 16;

  static final int BATCH_BYTES = 128 << 10;
  private static final int BATCH_EVENTS_MAX = 4096;

  /** Numbered events. A batch never changes, so that the node recognizes a retry. */
  final class Batch {
    final long firstSequence = nextSequence;
    final long firstSentNanos = System.nanoTime();
    final List<PendingEvent> events = new ArrayList<>();
    int bytes;
    private boolean isInFlight;
    private boolean isResolved;
    private boolean mayBeStored;
    private boolean followsUnresolved;

    PartitionQueue queue() {
      return PartitionQueue.this;
    }

    EventBatch toProto(long requestId) {
      EventBatch.Builder batch =
          EventBatch.newBuilder()
              .setRequestId(requestId)
              .setPartition(partition)
              .setFirstSequence(firstSequence);
      events.forEach(pending -> batch.addEvents(pending.event));
      if (events.getFirst().condition != null) {
        batch.setCondition(events.getFirst().condition);
      }
      return batch.build();
    }
  }

  private final int partition;
  private final long lingerMs;
  private final Deque<PendingEvent> unbatched = new ArrayDeque<>();

  /** The batches from the oldest unresolved one to the newest. */
  private final Deque<Batch> window = new ArrayDeque<>();

  private long unbatchedBytes;
  private long lingerUntilMs;
  private long nextSequence;
  private int inFlight;
  private boolean mustResend;
  private long resendAtMs;
  private int failures;
  private long progressMs;

  PartitionQueue(int partition, long lingerMs) {
    this.partition = partition;
    this.lingerMs = lingerMs;
  }

  void add(PendingEvent pending, long nowMs) {
    if (unbatched.isEmpty()) {
      lingerUntilMs = nowMs + lingerMs;
      progressMs = window.isEmpty() ? nowMs : progressMs;
    }
    unbatched.add(pending);
    unbatchedBytes += pending.bytes;
  }

  /** Returns how long the partition has had events without a success. */
  long stalledMs(long nowMs) {
    return unbatched.isEmpty() && window.isEmpty() ? 0 : nowMs - progressMs;
  }

  /** Returns when a batch becomes ready without further input, or {@code Long.MAX_VALUE}. */
  long wakeAtMs() {
    if (mustResend) {
      return inFlight == 0 ? resendAtMs : Long.MAX_VALUE;
    }
    return unbatched.isEmpty() || window.size() >= WINDOW_BATCHES ? Long.MAX_VALUE : lingerUntilMs;
  }

  /** Appends the batches to send now, in order, and marks them as in flight. */
  void takeReady(long nowMs, boolean idsAlone, List<Batch> ready) {
    if (mustResend) {
      if (nowMs < wakeAtMs()) {
        return;
      }
      mustResend = false;
      window.stream().filter(batch -> !batch.isResolved).forEach(batch -> send(batch, ready));
    }
    boolean isDue = window.isEmpty() || nowMs >= lingerUntilMs;
    while (!unbatched.isEmpty() && window.size() < WINDOW_BATCHES) {
      boolean isFull = unbatchedBytes >= BATCH_BYTES || unbatched.size() >= BATCH_EVENTS_MAX;
      if (!isDue && !isFull && !travelsAlone(unbatched.peek(), idsAlone)) {
        return;
      }
      Batch batch = nextBatch(idsAlone);
      window.add(batch);
      send(batch, ready);
    }
  }

  private void send(Batch batch, List<Batch> ready) {
    batch.isInFlight = true;
    batch.followsUnresolved = batch != window.peek();
    inFlight++;
    ready.add(batch);
  }

  private Batch nextBatch(boolean idsAlone) {
    Batch batch = new Batch();
    PendingEvent first = unbatched.peek();
    PendingEvent next;
    do {
      PendingEvent pending = unbatched.remove();
      batch.events.add(pending);
      batch.bytes += pending.bytes;
      next = unbatched.peek();
    } while (next != null
        && !travelsAlone(first, idsAlone)
        && !travelsAlone(next, idsAlone)
        && next.event.getDeliverAtMs() == first.event.getDeliverAtMs()
        && batch.bytes + next.bytes <= BATCH_BYTES
        && batch.events.size() < BATCH_EVENTS_MAX);
    unbatchedBytes -= batch.bytes;
    nextSequence += batch.events.size();
    return batch;
  }

  private static boolean travelsAlone(PendingEvent pending, boolean idsAlone) {
    return pending.condition != null || idsAlone && !pending.event.getId().isEmpty();
  }

  /** Gives the events that have no receipt yet the consecutive offsets or tickets of one. */
  private static void giveReceipts(List<PendingEvent> events, Receipt receipt) {
    List<Handled> outcomes = receipt.getHandledList();
    int stored = 0;
    int outcomesEnd = 0;
    for (PendingEvent pending : events) {
      if (pending.receipt != null) {
        continue;
      }
      int outcomesStart = outcomesEnd;
      while (outcomesEnd < outcomes.size() && outcomes.get(outcomesEnd).getEvent() == stored) {
        outcomesEnd++;
      }
      pending.receipt =
          new PublishReceipt(
              receipt.getPartition(),
              receipt.hasOffset()
                  ? OptionalLong.of(receipt.getOffset() + stored)
                  : OptionalLong.empty(),
              receipt.hasTicket()
                  ? OptionalLong.of(receipt.getTicket() + stored)
                  : OptionalLong.empty(),
              AckLevel.fromProto(receipt.getAck()),
              receipt.getDuplicate(),
              outcomes.isEmpty()
                  ? List.of()
                  : List.copyOf(outcomes.subList(outcomesStart, outcomesEnd)));
      stored++;
    }
  }

  /** Gives each event of a batch its receipt or its rejection. */
  void onReceipt(Batch batch, PublishAnswer answer, long nowMs) {
    for (RejectedEvent rejected : answer.getRejectedList()) {
      batch.events.get(rejected.getIndex()).error = Errors.fromProto(rejected.getError());
    }
    List<PendingEvent> valid = batch.events.stream().filter(it -> it.error == null).toList();
    for (DuplicateEvent duplicate : answer.getReceipt().getDuplicatesList()) {
      giveReceipts(List.of(valid.get(duplicate.getIndex())), duplicate.getReceipt());
    }
    giveReceipts(valid, answer.getReceipt());

    batch.isInFlight = false;
    batch.isResolved = true;
    inFlight--;
    failures = 0;
    progressMs = nowMs;
    while (!window.isEmpty() && window.peek().isResolved) {
      window.remove();
    }
  }

  /** Records the failure of a batch. Returns false if a retry cannot succeed. */
  boolean onError(Batch batch, WeftException error, long nowMs) {
    batch.isInFlight = false;
    batch.mayBeStored |= error.retry() == RetryClass.IF_IDEMPOTENT;
    inFlight--;
    if (!mustResend) {
      mustResend = true;
      resendAtMs = nowMs + EventLoop.backoffMs(failures++);
    }
    resendAtMs = Math.max(resendAtMs, nowMs + error.retryAfter().toMillis());
    return error.isRetryable() || error.code() == Code.SEQUENCE_GAP && batch.followsUnresolved;
  }

  void onStreamLost() {
    for (Batch batch : window) {
      batch.mayBeStored |= batch.isInFlight;
      batch.isInFlight = false;
    }
    inFlight = 0;
    mustResend = !window.isEmpty();
  }

  /**
   * Fails the events of one producer, and appends them to {@code failed}. Those that have sequence
   * numbers are still sent, because other events follow them.
   */
  void withdraw(WeftProducer producer, WeftException error, List<PendingEvent> failed) {
    WeftException unknown = uncertain(error);
    for (Batch batch : window) {
      for (int index = 0; !batch.isResolved && index < batch.events.size(); index++) {
        PendingEvent pending = batch.events.get(index);
        if (pending.producer == producer) {
          batch.events.set(index, new PendingEvent(pending.event, pending.condition, null));
          pending.error = unknown;
          failed.add(pending);
        }
      }
    }
    WeftException unsent = certain(error);
    for (int left = unbatched.size(); left > 0; left--) {
      PendingEvent pending = unbatched.remove();
      if (pending.producer == producer) {
        unbatchedBytes -= pending.bytes;
        pending.error = unsent;
        failed.add(pending);
      } else {
        unbatched.add(pending);
      }
    }
  }

  /** Fails and returns all unresolved events. */
  List<PendingEvent> abort(WeftException error, Metrics metrics) {
    onStreamLost();
    List<PendingEvent> failed = new ArrayList<>();
    for (Batch batch : window) {
      if (!batch.isResolved) {
        WeftException outcome = batch.mayBeStored ? uncertain(error) : certain(error);
        batch.events.forEach(pending -> pending.error = outcome);
        failed.addAll(batch.events);
        metrics.recordSend(batch.firstSentNanos, outcome);
      }
    }
    WeftException unsent = certain(error);
    unbatched.forEach(pending -> pending.error = unsent);
    failed.addAll(unbatched);
    window.clear();
    unbatched.clear();
    return failed;
  }

  /** Returns the error for events that are certainly not stored. */
  static WeftException certain(WeftException error) {
    if (error.retry() != RetryClass.IF_IDEMPOTENT) {
      return error;
    }
    return Errors.unreachable("the event was not stored: " + error.detail());
  }

  private static WeftException uncertain(WeftException error) {
    if (error.code() == Code.UNKNOWN_TOPIC) {
      return error;
    }
    String text = "the event may or may not be stored: ";
    if (error.isAccessError()) {
      return Errors.permanent(error.code(), text + error.detail());
    }
    return new WeftException(
        Code.OUTCOME_UNKNOWN, RetryClass.IF_IDEMPOTENT, text + error.getMessage());
  }
}
