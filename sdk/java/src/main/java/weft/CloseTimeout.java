package weft;

import io.grpc.Deadline;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.LongSupplier;
import weft.WeftException.RetryClass;

/** Limits the waits of one close operation, either each by itself or all together. */
final class CloseTimeout {
  /** The time that a resource gets after a total timeout, to fail its remaining work. */
  private static final int ABORT_MS = 500;

  private final EventLoop loop;
  private final LongSupplier nextWaitMs;
  private volatile boolean hasExpired;

  private CloseTimeout(EventLoop loop, LongSupplier nextWaitMs) {
    this.loop = loop;
    this.nextWaitMs = nextWaitMs;
  }

  /** Gives each wait the client's close timeout. */
  static CloseTimeout perWait(ConnectionManager connections) {
    return new CloseTimeout(connections.loop, connections.settings::closeTimeoutMs);
  }

  static CloseTimeout total(EventLoop loop, Duration timeout) {
    Deadline deadline = Deadline.after(Errors.timeoutMs(timeout), TimeUnit.MILLISECONDS);
    return new CloseTimeout(loop, () -> Math.max(0, deadline.timeRemaining(TimeUnit.MILLISECONDS)));
  }

  long nextWaitMs() {
    return nextWaitMs.getAsLong();
  }

  void markExpired() {
    hasExpired = true;
  }

  /** Returns a future that succeeds when a step is done or its time is up. */
  CompletableFuture<Void> bound(CompletableFuture<?> step) {
    return loop.within(step, nextWaitMs())
        .thenRun(
            () -> {
              if (!step.isDone()) {
                markExpired();
              }
            });
  }

  /** Waits until a resource has closed, and throws DEADLINE if a wait was cut short. */
  void await(CompletableFuture<Void> closed) {
    loop.within(closed, nextWaitMs() + ABORT_MS).join();
    if (hasExpired || !closed.isDone()) {
      throw Errors.deadline(RetryClass.IF_IDEMPOTENT, "closing did not finish");
    }
  }
}
