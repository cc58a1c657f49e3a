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
  private final boolean isDefault;
  private volatile boolean hasExpired;

  private CloseTimeout(EventLoop loop, LongSupplier nextWaitMs, boolean isDefault) {
    this.loop = loop;
    this.nextWaitMs = nextWaitMs;
    this.isDefault = isDefault;
  }

  /** Gives each wait the client's close timeout. */
  static CloseTimeout perWait(ConnectionManager connections) {
    ClientSettings settings = connections.settings;
    return new CloseTimeout(
        connections.loop, settings::closeTimeoutMs, settings.isCloseTimeoutDefault());
  }

  static CloseTimeout total(EventLoop loop, Duration timeout) {
    Deadline deadline = Deadline.after(Errors.timeoutMs(timeout), TimeUnit.MILLISECONDS);
    return new CloseTimeout(
        loop, () -> Math.max(0, deadline.timeRemaining(TimeUnit.MILLISECONDS)), false);
  }

  long nextWaitMs() {
    return nextWaitMs.getAsLong();
  }

  /** Returns whether the application has not chosen this timeout. */
  boolean isDefault() {
    return isDefault;
  }

  void markExpired() {
    hasExpired = true;
  }

  /** Returns a future that succeeds when a step is done or its time is up. */
  CompletableFuture<Void> bound(CompletableFuture<?> step) {
    return loop.within(step, nextWaitMs())
        .thenRun(() -> {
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
