package weft;

import java.util.concurrent.CompletableFuture;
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
  final CompletableFuture<PublishReceipt> future = new ReceiptFuture<>();

  /** Null if nobody waits for the result any more. */
  WeftProducer producer;

  WeftProducer.FlushGroup flushGroup;
  PublishReceipt receipt;
  WeftException error;

  PendingEvent(Event event, Condition condition) {
    this.event = event;
    this.condition = condition;
    bytes = event.getSerializedSize();
  }

  /** Returns the share of the buffer. An event that exceeds the buffer takes all of it. */
  int cost(int bufferBytes) {
    return (int) Math.min(bufferBytes, (long) bytes + OVERHEAD_BYTES);
  }
}
