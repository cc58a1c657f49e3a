package weft;

import java.lang.System.Logger.Level;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinWorkerThread;
import java.util.concurrent.Future;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import weft.WeftException.RetryClass;

/**
 * The single thread that owns a client's protocol state, and the pools for everything else.
 *
 * <p>The loop never blocks and never runs application code. All threads are daemons that exit when
 * idle, so nothing is shut down and a late task is never rejected.
 */
final class EventLoop implements Executor {
  static final System.Logger LOG = System.getLogger("weft");

  private static final int IDLE_SECONDS = 2;
  private static final int CALLBACK_THREADS = 8;
  private static final int BLOCKED_CALLBACK_THREADS_MAX = 1024;

  /**
   * The context class loader of all threads. Under Spring Boot or an application server, the system
   * class loader does not see the application's classes.
   */
  private final ClassLoader classLoader = Thread.currentThread().getContextClassLoader();

  /** Runs handlers and tasks that block. Its callers bound the number of tasks. */
  final Executor workers =
      new ThreadPoolExecutor(
          0,
          Integer.MAX_VALUE,
          IDLE_SECONDS,
          TimeUnit.SECONDS,
          new SynchronousQueue<>(),
          daemons("weft-worker"));

  /**
   * Completes the application's futures. A fork-join pool adds a thread while a callback waits in
   * {@code join()}, so callbacks that wait for other operations do not exhaust it.
   */
  final Executor callbacks =
      new ForkJoinPool(
          CALLBACK_THREADS,
          this::newCallbackThread,
          null,
          true,
          0,
          BLOCKED_CALLBACK_THREADS_MAX,
          1,
          _ -> true,
          IDLE_SECONDS,
          TimeUnit.SECONDS);

  private final ScheduledThreadPoolExecutor thread =
      new ScheduledThreadPoolExecutor(1, daemons("weft-event-loop"));

  EventLoop() {
    thread.setKeepAliveTime(IDLE_SECONDS, TimeUnit.SECONDS);
    thread.allowCoreThreadTimeOut(true);
    thread.setRemoveOnCancelPolicy(true);
  }

  @Override
  public void execute(Runnable task) {
    thread.execute(logged(task));
  }

  Future<?> after(long delayMs, Runnable task) {
    return thread.schedule(logged(task), delayMs, TimeUnit.MILLISECONDS);
  }

  /** Repeats a task. Runs that a paused process has missed are not made up. */
  Future<?> every(long delayMs, Runnable task) {
    return thread.scheduleWithFixedDelay(logged(task), delayMs, delayMs, TimeUnit.MILLISECONDS);
  }

  /** Returns a future for the application, whose callbacks do not run on the loop. */
  <T> CompletableFuture<T> expose(CompletableFuture<T> internal) {
    CompletableFuture<T> exposed = new CompletableFuture<>();
    internal.whenCompleteAsync(
        (value, error) -> {
          if (error == null) {
            exposed.complete(value);
          } else {
            exposed.completeExceptionally(error);
          }
        },
        callbacks);
    return exposed;
  }

  /** Returns a future that succeeds when another is done or a timeout has passed. */
  CompletableFuture<Void> within(CompletableFuture<?> future, long timeoutMs) {
    CompletableFuture<Void> done = new CompletableFuture<>();
    Future<?> timer = after(timeoutMs, () -> done.complete(null));
    future.whenComplete((_, _) -> {
      timer.cancel(false);
      done.complete(null);
    });
    return done;
  }

  /** Fails a future of the application with DEADLINE unless it is done in time, and returns it. */
  <T> CompletableFuture<T> withDeadline(
      CompletableFuture<T> exposed, long timeoutMs, String problem) {
    Future<?> timer = failAfter(exposed, timeoutMs, problem);
    exposed.whenComplete((_, _) -> timer.cancel(false));
    return exposed;
  }

  /** Like {@link #withDeadline}, but returns the timer, and attaches no stage to the future. */
  Future<?> failAfter(CompletableFuture<?> exposed, long timeoutMs, String problem) {
    Runnable fail =
        () -> exposed.completeExceptionally(Errors.deadline(RetryClass.IF_IDEMPOTENT, problem));
    return after(timeoutMs, () -> callbacks.execute(fail));
  }

  static void cancel(Future<?> timer) {
    if (timer != null) {
      timer.cancel(false);
    }
  }

  /** Returns 50 ms for the first retry, doubling to 1 s, less up to half as jitter. */
  static long backoffMs(int failures) {
    long ceiling = Math.min(1000, 50L << Math.min(failures, 5));
    return ThreadLocalRandom.current().nextLong(ceiling / 2, ceiling + 1);
  }

  /** Waits for a future that has its own timeout, and throws its error unwrapped. */
  static <T> T await(CompletableFuture<T> future) {
    try {
      return future.get();
    } catch (InterruptedException interrupted) {
      throw Errors.interrupted(RetryClass.IF_IDEMPOTENT);
    } catch (ExecutionException failed) {
      if (failed.getCause() instanceof WeftException error) {
        throw error.rethrown();
      }
      throw new IllegalStateException(failed.getCause());
    }
  }

  private static Runnable logged(Runnable task) {
    return () -> {
      try {
        task.run();
      } catch (RuntimeException | Error error) {
        LOG.log(Level.ERROR, "internal error in the Weft SDK", error);
      }
    };
  }

  private ForkJoinWorkerThread newCallbackThread(ForkJoinPool pool) {
    ForkJoinWorkerThread worker = ForkJoinPool.defaultForkJoinWorkerThreadFactory.newThread(pool);
    worker.setContextClassLoader(classLoader);
    return worker;
  }

  private ThreadFactory daemons(String name) {
    return task -> {
      Thread thread = new Thread(task, name);
      thread.setDaemon(true);
      thread.setContextClassLoader(classLoader);
      return thread;
    };
  }
}
