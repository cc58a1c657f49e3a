package weft;

import java.lang.System.Logger.Level;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Function;
import weft.WeftException.Code;
import weft.v1.NackFrame;
import weft.v1.SubscribeOpen;

/**
 * A running member of a consumer group. Created by {@link ConsumerBuilder#start}.
 *
 * <p>It reconnects after failures. It ends only when it is closed, its topic or group is deleted,
 * access is denied, or its executor rejects a task.
 */
public final class GroupConsumer implements AutoCloseable {
  /** The consumer whose handler runs on this thread. */
  private static final ThreadLocal<GroupConsumer> CURRENT = new ThreadLocal<>();

  /** A worker returns its thread to the executor after this time, to let other tasks run. */
  private static final long WORKER_TURN_NANOS = 10_000_000;

  private final WeftClient client;
  private final EventLoop loop;
  private final DeliveryTable table;
  private final List<GroupStream> streams;
  private final AtomicBoolean isClosing = new AtomicBoolean();
  private final CompletableFuture<Void> closed = new CompletableFuture<>();
  private volatile WeftException failure;

  GroupConsumer(WeftClient client, List<SubscribeOpen> requests, long holdNanosMax) {
    this.client = client;
    loop = client.connections.loop;
    table = new DeliveryTable(loop);
    streams =
        requests.stream()
            .map(open -> new GroupStream(client.connections, table, open, holdNanosMax))
            .toList();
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
   * Lets running handlers finish, commits their acks and returns unseen events to the group.
   * Handlers that exceed the client's close timeout are interrupted. If a handler calls this
   * method, it returns at once, and closing continues in the background.
   */
  @Override
  public void close() {
    closeAsync(Thread.currentThread());
    if (!isHandlerThread()) {
      closed.join();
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

  void join() {
    for (GroupStream stream : streams) {
      stream.ended.whenComplete((value, error) -> fail(error));
      loop.execute(stream::start);
      Future<?> timeout =
          loop.after(
              client.connections.settings.requestTimeoutMs(), () -> stream.fail(stream.problem()));
      stream.opened.whenComplete((value, error) -> timeout.cancel(false));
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

  CompletableFuture<Void> closeAsync(Thread closer) {
    if (isClosing.compareAndSet(false, true)) {
      table.stop();
      int timeoutMs = client.connections.settings.closeTimeoutMs();
      CompletableFuture.runAsync(() -> table.awaitIdle(closer, timeoutMs), loop.workers)
          .thenRunAsync(() -> streams.forEach(GroupStream::leave), loop)
          .thenCompose(left -> client.withinCloseTimeout(all(stream -> stream.ended)))
          .whenCompleteAsync(
              (value, error) -> {
                streams.forEach(stream -> stream.fail(Errors.closed("consumer")));
                client.consumers.remove(this);
                closed.complete(null);
              },
              loop);
    }
    return closed;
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
        }
        return delivery;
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
  void dispatch(DeliveryHandler handler, Executor executor, int concurrency) {
    Runnable dispatcher =
        () -> {
          try {
            while (table.reserveWorker(concurrency)) {
              executor.execute(() -> work(handler));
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

  private void work(DeliveryHandler handler) {
    long startNanos = System.nanoTime();
    CURRENT.set(this);
    try {
      do {
        ReceivedEvent delivery = table.startHandler();
        if (delivery == null) {
          return;
        }
        handle(handler, delivery);
      } while (System.nanoTime() - startNanos < WORKER_TURN_NANOS);
    } finally {
      CURRENT.remove();
      table.releaseWorker();
    }
  }

  private void handle(DeliveryHandler handler, ReceivedEvent delivery) {
    NackFrame nack = NackFrame.getDefaultInstance();
    Runnable restoreTrace = Tracing.activate(delivery.event().proto());
    try {
      handler.handle(delivery);
      nack = null;
    } catch (Throwable error) {
      String reason = error.getMessage() == null ? error.toString() : error.getMessage();
      nack = ReceivedEvent.nackFrame(reason).build();
      Level level = delivery.isStale() ? Level.DEBUG : Level.WARNING;
      EventLoop.LOG.log(level, "the handler of " + delivery + " failed", error);
    } finally {
      restoreTrace.run();
      table.finishHandler(delivery, nack);
    }
  }
}
