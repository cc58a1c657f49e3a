package weft;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import weft.v1.Condition;
import weft.v1.Event;

/** An event from its submission until its future completes. */
final class PendingEvent {
  /** The approximate heap size of the objects around an event's bytes. */
  private static final int OVERHEAD_BYTES = 256;

  final Event event;

  /** Null for an unconditional publish. */
  final Condition condition;

  final int bytes;
  final CompletableFuture<PublishReceipt> future;

  /** Fails the future at the timeout of its publish, if it has one. */
  Future<?> timer;

  /** Null if nobody waits for the result any more. */
  WeftProducer producer;

  WeftProducer.FlushGroup flushGroup;
  PublishReceipt receipt;
  WeftException error;

  PendingEvent(Event event, Condition condition, UnreadFailures failures) {
    this.event = event;
    this.condition = condition;
    bytes = event.getSerializedSize();
    future = new ReceiptFuture<>(failures);
  }

  /** Returns the share of the buffer. An event that exceeds the buffer takes all of it. */
  int cost(int bufferBytes) {
    return (int) Math.min(bufferBytes, (long) bytes + OVERHEAD_BYTES);
  }
}
