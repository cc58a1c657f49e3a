package weft;

import io.grpc.Deadline;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.Condition;

/**
 * An idempotent, batching producer for one topic. It is thread-safe.
 *
 * <p>Events with the same key are stored in the order of submission, and once each, even across a
 * failover. After an error that it cannot retry, the producer fails its pending events and remains
 * usable, unless the error is {@code PRODUCER_FENCED}.
 *
 * <p>A client's unnamed producers with equal topic and settings share one stream, unless they use
 * {@code HANDLED}. Each still has its own buffer, and is flushed and closed alone.
 */
public final class WeftProducer implements AutoCloseable {
  /** The events between two flushes. The initial count is held until the second flush. */
  static final class FlushGroup {
    private final AtomicInteger remaining = new AtomicInteger(1);
    private final CompletableFuture<Void> done = new CompletableFuture<>();

    void release() {
      if (remaining.decrementAndGet() == 0) {
        done.complete(null);
      }
    }
  }

  final UnreadFailures failures = new UnreadFailures();

  private final WeftClient client;
  private final EventLoop loop;
  private final ProducerSettings settings;
  private final Semaphore freeBytes;
  private final Queue<PendingEvent> inbox = new ConcurrentLinkedQueue<>();
  private final AtomicBoolean isDrainScheduled = new AtomicBoolean();
  private volatile boolean isClosing;

  // The remaining fields are confined to the event loop.
  private final List<PendingEvent> awaitingSession = new ArrayList<>();
  private FlushGroup flushGroup = new FlushGroup();
  private CompletableFuture<Void> lastFlush = CompletableFuture.completedFuture(null);
  private ProducerSession session;
  private WeftException finalError;

  WeftProducer(WeftClient client, ProducerSettings settings) {
    this.client = client;
    this.settings = settings;
    loop = client.connections.loop;
    freeBytes = new Semaphore(settings.bufferBytes(), true);
  }

  /**
   * Submits an event. Blocks only while the buffer is full.
   *
   * <p>The future fails with a {@link WeftException}, whose code is {@code OUTCOME_UNKNOWN} if the
   * event may have been stored. If access is revoked, events in flight fail with the access error
   * and may also have been stored. Cancelling the future does not withdraw the event. Its callbacks
   * run on a pool of the client, and delay the other receipts of the same response.
   *
   * <p>If the application neither waits for a failed future nor attaches a stage to it, the next
   * {@link #flush} or {@link #close} reports the failure.
   */
  public CompletableFuture<PublishReceipt> publish(WeftEvent event) {
    return publish(event, null, null);
  }

  /**
   * Like {@link #publish}, with one timeout for the wait for buffer space and for the receipt. The
   * future then fails with {@code DEADLINE}. Unless its retry class is {@code SAME}, the event may
   * still be stored.
   */
  public CompletableFuture<PublishReceipt> publishWithin(WeftEvent event, Duration timeout) {
    return publish(event, null, Objects.requireNonNull(timeout, "timeout"));
  }

  /** The condition and the timeout may be null. */
  CompletableFuture<PublishReceipt> publish(
      WeftEvent event, Condition condition, Duration timeout) {
    Deadline deadline =
        timeout == null ? null : Deadline.after(Errors.timeoutMs(timeout), TimeUnit.MILLISECONDS);
    if (isClosing) {
      return reject(Errors.closed("producer"));
    }
    PendingEvent pending = new PendingEvent(Tracing.inject(event.proto()), condition, failures);
    try {
      if (!reserve(pending.cost(settings.bufferBytes()), deadline)) {
        return reject(Errors.deadline(RetryClass.SAME, "the producer's buffer had no space"));
      }
    } catch (InterruptedException interrupted) {
      return reject(Errors.interrupted(RetryClass.SAME));
    }

    if (deadline != null) {
      long remainingMs = deadline.timeRemaining(TimeUnit.MILLISECONDS);
      pending.timer =
          loop.failAfter(
              pending.future, remainingMs, "the event may be stored, but had no receipt");
    }
    inbox.add(pending);
    if (!isDrainScheduled.get() && isDrainScheduled.compareAndSet(false, true)) {
      loop.execute(this::drainInbox);
    }
    return pending.future;
  }

  private CompletableFuture<PublishReceipt> reject(WeftException error) {
    settings.metrics().countSent(1, error);
    CompletableFuture<PublishReceipt> future = new ReceiptFuture<>(failures);
    future.completeExceptionally(error);
    return future;
  }

  /**
   * Returns a future that completes when all earlier events have a receipt or an error. It fails
   * with the error of a publish since the last flush whose own future the application has ignored.
   */
  public CompletableFuture<Void> flush() {
    return UnreadFailures.flush(List.of(this), loop);
  }

  /** Like {@link #flush}, but the future fails with {@code DEADLINE} after a timeout. */
  public CompletableFuture<Void> flushWithin(Duration timeout) {
    return loop.withDeadline(flush(), Errors.timeoutMs(timeout), "flushing did not finish");
  }

  /**
   * Waits up to the client's close timeout for pending events, and fails those that remain.
   *
   * @throws WeftException the error of a publish whose future the application has ignored
   */
  @Override
  public void close() {
    CompletionTask.detachCurrent();
    closeAsync(CloseTimeout.perWait(client.connections)).join();
    UnreadFailures.throwAny(List.of(this));
  }

  /**
   * Like {@link #close}, with this timeout instead of the close timeout.
   *
   * @throws WeftException {@code DEADLINE} if events remained
   */
  public void closeWithin(Duration timeout) {
    CompletionTask.detachCurrent();
    CloseTimeout limit = CloseTimeout.total(loop, timeout);
    limit.await(closeAsync(limit));
    UnreadFailures.throwAny(List.of(this));
  }

  CompletableFuture<Void> closeAsync(CloseTimeout timeout) {
    isClosing = true;
    return timeout
        .bound(flushOnLoop())
        .thenRunAsync(this::abort, loop)
        .thenCompose(_ -> loop.within(flushOnLoop(), 1000));
  }

  private void abort() {
    client.producers.remove(this);
    finalError = finalError == null ? Errors.closed("producer") : finalError;
    if (session != null) {
      session.leave(this, finalError);
    }
  }

  /** Returns false if the deadline, which may be null, has passed first. */
  private boolean reserve(int bytes, Deadline deadline) throws InterruptedException {
    if (!freeBytes.hasQueuedThreads() && freeBytes.tryAcquire(bytes)) {
      return true;
    }
    AtomicBoolean isReserved = new AtomicBoolean(true);
    // If a callback publishes, its pool needs another thread to free the buffer.
    ForkJoinPool.managedBlock(
        new ForkJoinPool.ManagedBlocker() {
          @Override
          public boolean block() throws InterruptedException {
            if (deadline == null) {
              freeBytes.acquire(bytes);
            } else {
              long remainingNanos = deadline.timeRemaining(TimeUnit.NANOSECONDS);
              isReserved.set(freeBytes.tryAcquire(bytes, remainingNanos, TimeUnit.NANOSECONDS));
            }
            return true;
          }

          @Override
          public boolean isReleasable() {
            return false;
          }
        });
    return isReserved.get();
  }

  CompletableFuture<Void> flushOnLoop() {
    return CompletableFuture.supplyAsync(this::endFlushGroup, loop).thenCompose(flush -> flush);
  }

  private CompletableFuture<Void> endFlushGroup() {
    drainInbox();
    lastFlush = CompletableFuture.allOf(lastFlush, flushGroup.done);
    flushGroup.release();
    flushGroup = new FlushGroup();
    return lastFlush;
  }

  private void drainInbox() {
    isDrainScheduled.set(false);
    int count = 0;
    for (PendingEvent pending = inbox.poll(); pending != null; pending = inbox.poll()) {
      pending.producer = this;
      pending.flushGroup = flushGroup;
      awaitingSession.add(pending);
      count++;
    }
    flushGroup.remaining.addAndGet(count);
    if (awaitingSession.isEmpty()) {
      return;
    }
    if (session == null && finalError == null) {
      session = ProducerSession.join(client, settings, this);
    }
    if (session != null && !session.acceptsEvents()) {
      return;
    }

    List<PendingEvent> events = List.copyOf(awaitingSession);
    awaitingSession.clear();
    if (finalError != null) {
      events.forEach(pending -> pending.error = finalError);
      complete(events);
      return;
    }
    session.submit(events);
  }

  void onSessionEnded(WeftException error) {
    session = null;
    if (error.code() == Code.PRODUCER_FENCED && !settings.name().isEmpty()) {
      finalError = error;
    }
    drainInbox();
  }

  void complete(List<PendingEvent> events) {
    loop.callbacks.execute(() -> runCallbacks(events));
  }

  private void runCallbacks(List<PendingEvent> events) {
    // Freeing the buffer here, and not on the loop, lets slow callbacks apply backpressure.
    int bytes = 0;
    for (PendingEvent pending : events) {
      bytes += pending.cost(settings.bufferBytes());
    }
    freeBytes.release(bytes);
    countResults(events);
    new CompletionTask(events, loop.callbacks).run();
  }

  /** Counts each run of events with the same result at once. */
  private void countResults(List<PendingEvent> events) {
    int first = 0;
    for (int end = 1; end <= events.size(); end++) {
      WeftException error = events.get(first).error;
      if (end == events.size() || events.get(end).error != error) {
        settings.metrics().countSent(end - first, error);
        first = end;
      }
    }
  }
}
