package weft;

import java.lang.System.Logger.Level;
import java.util.List;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;
import weft.WeftException.Code;
import weft.v1.NackFrame;

/** Nacks the deliveries that a consumer has held for too long, and replaces hung handlers. */
final class HandlerTimeout {
  /** How long a handler that has timed out may take to return, before another takes its place. */
  private static final long GRACE_NANOS = TimeUnit.SECONDS.toNanos(1);

  /** How many more handlers than the concurrency may hang, before the consumer fails. */
  private static final int EXTRA_HUNG_MAX = 16;

  private static final NackFrame HUNG_NACK =
      ReceivedEvent.nackFrame("an earlier attempt is still running").build();

  private final DeliveryTable table;
  private final int timeoutMs;
  private final int concurrency;
  private final Consumer<WeftException> onFailure;

  HandlerTimeout(
      DeliveryTable table, int timeoutMs, int concurrency, Consumer<WeftException> onFailure) {
    this.table = table;
    this.timeoutMs = timeoutMs;
    this.concurrency = concurrency;
    this.onFailure = onFailure;
  }

  /** Runs the checks until the future is cancelled. */
  Future<?> start(EventLoop loop) {
    return loop.every(Math.clamp(timeoutMs / 10, 10, 1000), this::check);
  }

  private void check() {
    long timeoutNanos = TimeUnit.MILLISECONDS.toNanos(timeoutMs);
    List<ReceivedEvent> hung = table.replaceHung(timeoutNanos + GRACE_NANOS);
    for (ReceivedEvent delivery : hung) {
      report(delivery, "the handler has not returned, so another takes its place");
    }
    int count = table.hungCount();
    if (!hung.isEmpty() && count > concurrency + EXTRA_HUNG_MAX) {
      String text = " handlers have not returned after their timeout; restart the process";
      onFailure.accept(Errors.permanent(Code.DEADLINE, count + text));
    }

    for (ReceivedEvent redelivery :
        table.failHungRedeliveries(System.nanoTime(), timeoutNanos, HUNG_NACK)) {
      EventLoop.LOG.log(Level.WARNING, "nacking " + redelivery + ": " + HUNG_NACK.getReason());
    }

    for (ReceivedEvent delivery : table.heldLongerThan(timeoutNanos)) {
      Throwable error = report(delivery, "the handler timed out after " + timeoutMs + " ms");
      table.revoke(delivery, ReceivedEvent.nackFrame(Errors.describeFailure(error)).build());
    }
  }

  /** Logs and returns an exception with the stack of the delivery's thread. */
  private static Throwable report(ReceivedEvent delivery, String problem) {
    Throwable error = new TimeoutException(problem);
    error.setStackTrace(delivery.thread.getStackTrace());
    EventLoop.LOG.log(Level.WARNING, delivery + ": " + problem, error);
    return error;
  }
}
