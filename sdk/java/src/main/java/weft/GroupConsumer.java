package weft;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import weft.DeliveryTable.BatchLimits;
import weft.DeliveryTable.HandlerCall;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.NackFrame;
import weft.v1.SubscribeOpen;

/**
 * A running member of a consumer group. Created by {@link ConsumerBuilder#start}.
 *
 * <p>It reconnects after failures, and waits for a rejected certificate or token file to be
 * corrected. It ends only when it is closed, its topic or group is deleted, permission is denied, a
 * token that is a fixed string is rejected, its executor rejects a task, or too many handlers hang.
 *
 * <p>At SIGTERM it starts no more handlers, and the JVM exits when the running ones have finished.
 */
public final class GroupConsumer implements AutoCloseable {
  /** The consumer whose handler runs on this thread. */
  private static final ThreadLocal<GroupConsumer> CURRENT = new ThreadLocal<>();

  /** A worker returns its thread to the executor after this time, to let other tasks run. */
  private static final long WORKER_TURN_NANOS = 10_000_000;

  private static final int CLOSED_POLL_MS = 100;

  private final WeftClient client;
  private final EventLoop loop;
  private final DeliveryTable table;
  private final List<GroupStream> streams;
  private final HandlerTimeout handlerTimeout;
  private final AtomicBoolean isClosing = new AtomicBoolean();
  private final CompletableFuture<Void> closed = new CompletableFuture<>();
  private volatile WeftException failure;

  GroupConsumer(
      WeftClient client, List<SubscribeOpen> requests, Prefetch prefetch, int handlerTimeoutMs) {
    this.client = client;
    loop = client.connections.loop;
    table = new DeliveryTable(loop, prefetch, this::suspendStreams, this::adjustStreams);
    streams =
        requests.stream().map(open -> new GroupStream(client.connections, table, open)).toList();
    handlerTimeout = new HandlerTimeout(table, handlerTimeoutMs, prefetch.handlers, this::fail);
  }

  /** Returns a future that completes when the consumer is closed, or fails with its error. */
  public CompletableFuture<Void> completion() {
    return loop.expose(outcome());
  }

  /**
   * Blocks until the consumer is closed.
   *
   * @throws WeftException if the consumer ends with an error, or the thread is interrupted
   */
  public void await() {
    EventLoop.await(outcome());
  }

  /**
   * Like {@link #await}, but returns false if the consumer is still running after a timeout.
   *
   * @throws WeftException if the consumer ends with an error, or the thread is interrupted
   */
  public boolean awaitWithin(Duration timeout) {
    try {
      closed.get(TimeUnit.NANOSECONDS.convert(timeout), TimeUnit.NANOSECONDS);
    } catch (TimeoutException running) {
      return false;
    } catch (InterruptedException interrupted) {
      throw Errors.interrupted(RetryClass.SAME);
    } catch (ExecutionException impossible) {
      throw new IllegalStateException(impossible);
    }
    throwFailure();
    return true;
  }

  /**
   * Starts no more handlers until {@link #resume}. It does not block, so a handler may call it.
   *
   * <p>Prefetched events go to the group's other consumers. Running handlers finish, and their acks
   * count. After that, the consumer leaves the group.
   */
  public void pause() {
    table.setPaused(true);
  }

  /** Continues after {@link #pause}. */
  public void resume() {
    table.setPaused(false);
    loop.execute(() -> streams.forEach(GroupStream::unpark));
  }

  /** Returns whether the consumer is paused. */
  public boolean isPaused() {
    return table.isPaused();
  }

  private void suspendStreams() {
    streams.forEach(GroupStream::suspend);
  }

  private void adjustStreams() {
    streams.forEach(GroupStream::adjust);
  }

  void stopStarting() {
    table.stop();
  }

  /** Waits for the running jobs, unless the application closes the consumer, and then closes it. */
  void finishJobs() {
    boolean isIdle = false;
    while (!isIdle && !closed.isDone()) {
      isIdle = table.awaitIdle(Thread.currentThread(), CLOSED_POLL_MS);
    }
    // Other shutdown hooks may still use the client, so it stays open.
    close();
    CloseTimeout.perWait(client.connections).bound(client.flush()).join();
  }

  /**
   * Lets running handlers finish, commits their acks and returns unseen events to the group.
   * Handlers that exceed the client's close timeout are interrupted, and deliveries that the
   * application has not settled are nacked. If a handler calls this method, it returns at once, and
   * closing continues in the background.
   */
  @Override
  public void close() {
    closeAsync(Thread.currentThread());
    if (!isHandlerThread()) {
      closed.join();
    }
  }

  /**
   * Like {@link #close}, with one timeout for all waits instead of the close timeout for each.
   *
   * @throws WeftException {@code DEADLINE} if handlers were interrupted or acks are unconfirmed
   */
  public void closeWithin(Duration timeout) {
    CloseTimeout limit = CloseTimeout.total(loop, timeout);
    closeAsync(Thread.currentThread(), limit);
    if (!isHandlerThread()) {
      limit.await(closed);
    }
  }

  boolean isHandlerThread() {
    return CURRENT.get() == this;
  }

  private CompletableFuture<Void> outcome() {
    return closed.thenRun(this::throwFailure);
  }

  private void throwFailure() {
    if (failure != null) {
      throw failure.rethrown();
    }
  }

  void join(int timeoutMs) {
    SigtermHook.add(this);
    Future<?> checks = handlerTimeout.start(loop);
    closed.thenRun(() -> checks.cancel(false));
    for (GroupStream stream : streams) {
      stream.ended.whenComplete((_, error) -> fail(error));
      loop.execute(stream::start);
      Future<?> timeout = loop.after(timeoutMs, () -> stream.fail(stream.problem()));
      stream.opened.whenComplete((_, _) -> timeout.cancel(false));
    }
    try {
      EventLoop.await(all(stream -> stream.opened));
    } catch (WeftException error) {
      closeAsync(null);
      throwFailure();
      throw error;
    }
  }

  private void fail(Throwable cause) {
    if (cause instanceof WeftException error && !isClosing.get()) {
      failure = error;
      if (streams.stream().noneMatch(stream -> stream.opened.isCompletedExceptionally())) {
        EventLoop.LOG.log(Level.WARNING, "a consumer has stopped: " + error.getMessage());
      }
      closeAsync(null);
    }
  }

  private void closeAsync(Thread closer) {
    closeAsync(closer, CloseTimeout.perWait(client.connections));
  }

  CompletableFuture<Void> closeAsync(Thread closer, CloseTimeout timeout) {
    if (isClosing.compareAndSet(false, true)) {
      table.stop();
      CompletableFuture.runAsync(() -> awaitJobs(closer, timeout), loop.workers)
          .thenRunAsync(() -> streams.forEach(GroupStream::leave), loop)
          .thenCompose(_ -> timeout.bound(all(stream -> stream.ended)))
          .whenCompleteAsync(
              (_, _) -> {
                streams.forEach(stream -> stream.fail(Errors.closed("consumer")));
                client.consumers.remove(this);
                SigtermHook.remove(this);
                closed.complete(null);
              },
              loop);
    }
    return closed;
  }

  private void awaitJobs(Thread closer, CloseTimeout timeout) {
    boolean isIdle = table.awaitIdle(closer, timeout.nextWaitMs());
    if (!isIdle && timeout.isDefault() && SigtermHook.isSigtermReceived()) {
      isIdle = table.awaitIdle(closer, Long.MAX_VALUE);
    }
    if (!isIdle) {
      timeout.markExpired();
      EventLoop.LOG.log(
          Level.WARNING,
          "a consumer closed before its running jobs finished, so they will run again; to let them"
              + " finish, raise the close timeout");
    }
  }

  private CompletableFuture<Void> all(Function<GroupStream, CompletableFuture<Void>> step) {
    return CompletableFuture.allOf(streams.stream().map(step).toArray(CompletableFuture<?>[]::new));
  }

  EventStream<ReceivedEvent> asStream() {
    return new EventStream<>() {
      @Override
      ReceivedEvent take(long timeoutNanos) throws InterruptedException {
        ReceivedEvent delivery = table.take(timeoutNanos);
        if (delivery == null) {
          throwFailure();
        } else {
          delivery.stream.metrics.countConsumed();
        }
        return delivery;
      }

      @Override
      void setPaused(boolean isPaused) {
        if (isPaused) {
          GroupConsumer.this.pause();
        } else {
          GroupConsumer.this.resume();
        }
      }

      @Override
      public boolean isPaused() {
        return table.isPaused();
      }

      @Override
      public boolean isEnded() {
        return table.isStopped();
      }

      @Override
      public void close() {
        GroupConsumer.this.close();
      }
    };
  }

  /** Submits workers from a thread of its own, because an executor may block or run them inline. */
  void dispatch(BatchHandler handler, BatchLimits limits, Executor executor, int concurrency) {
    Runnable dispatcher =
        () -> {
          try {
            while (table.reserveWorker(concurrency, limits)) {
              executor.execute(() -> work(handler, limits));
            }
          } catch (InterruptedException | RuntimeException error) {
            fail(Errors.permanent(Code.CLOSED, "the executor cannot run the handler: " + error));
          }
          closed.join();
        };
    Thread thread = new Thread(dispatcher, "weft-consumer");
    thread.setDaemon(false);
    thread.start();
  }

  private void work(BatchHandler handler, BatchLimits limits) {
    long startNanos = System.nanoTime();
    boolean isReplaced = false;
    CURRENT.set(this);
    try {
      do {
        HandlerCall call = table.startHandler(limits);
        if (call == null) {
          return;
        }
        handle(handler, call);
        isReplaced = call.isHung;
      } while (!isReplaced && System.nanoTime() - startNanos < WORKER_TURN_NANOS);
    } finally {
      CURRENT.remove();
      if (!isReplaced) {
        table.releaseWorker();
      }
    }
  }

  /** Logs and records a call under its first delivery. */
  private void handle(BatchHandler handler, HandlerCall call) {
    ReceivedEvent first = call.deliveries.getFirst();
    NackFrame nack = NackFrame.getDefaultInstance();
    Throwable thrown = null;
    try {
      call.deliveries.forEach(delivery -> delivery.stream.metrics.countConsumed());
      handler.handle(call.deliveries);
      nack = null;
    } catch (Throwable error) {
      thrown = error;
      settleFailed(handler, call.deliveries, error);
    } finally {
      table.finishHandler(call, nack);
    }
    first.stream.metrics.recordHandler(first.takenNanos, thrown);
  }

  /** Nacks a batch whose handler has failed, or runs its halves if it may hold a poison event. */
  private void settleFailed(BatchHandler handler, List<ReceivedEvent> batch, Throwable error) {
    int size = batch.size();
    if (size > 1 && batch.stream().anyMatch(ReceivedEvent::mustFailAlone)) {
      handleAgain(handler, batch.subList(0, size / 2));
      handleAgain(handler, batch.subList(size / 2, size));
      return;
    }
    Level level = batch.getFirst().isStale() ? Level.DEBUG : Level.WARNING;
    EventLoop.LOG.log(level, "the handler of " + batch.getFirst() + " failed", error);
    NackFrame nack = ReceivedEvent.nackFrame(Errors.describeFailure(error)).build();
    batch.forEach(delivery -> table.nack(delivery, nack));
  }

  private void handleAgain(BatchHandler handler, List<ReceivedEvent> half) {
    // An interrupt that the previous call has left must not fail this one.
    Thread.interrupted();
    List<ReceivedEvent> remaining =
        half.stream().filter(delivery -> delivery.state == ReceivedEvent.State.TAKEN).toList();
    if (remaining.isEmpty()) {
      return;
    }
    try {
      handler.handle(remaining);
      remaining.forEach(ReceivedEvent::ack);
    } catch (Throwable error) {
      settleFailed(handler, remaining, error);
    }
  }
}
