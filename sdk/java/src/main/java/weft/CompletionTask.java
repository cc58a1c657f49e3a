package weft;

import java.util.List;
import java.util.concurrent.Executor;

/** Completes the futures of resolved events in order, which runs the application's callbacks. */
final class CompletionTask implements Runnable {
  private static final ThreadLocal<CompletionTask> CURRENT = new ThreadLocal<>();

  private final List<PendingEvent> events;
  private final Executor executor;
  private int next;
  private boolean isDetached;

  CompletionTask(List<PendingEvent> events, Executor executor) {
    this.events = events;
    this.executor = executor;
  }

  /**
   * If a callback runs on this thread, moves the rest of its task to another thread. Otherwise a
   * callback that flushes or closes would wait for itself.
   */
  static void detachCurrent() {
    CompletionTask task = CURRENT.get();
    if (task != null && !task.isDetached) {
      task.isDetached = true;
      task.events.get(task.next).flushGroup.release();
      List<PendingEvent> rest = task.events.subList(task.next + 1, task.events.size());
      task.executor.execute(new CompletionTask(rest, task.executor));
    }
  }

  @Override
  public void run() {
    CURRENT.set(this);
    try {
      for (; next < events.size(); next++) {
        PendingEvent pending = events.get(next);
        EventLoop.cancel(pending.timer);
        if (pending.error == null) {
          pending.future.complete(pending.receipt);
        } else {
          pending.future.completeExceptionally(pending.error);
        }
        if (isDetached) {
          return;
        }
        pending.flushGroup.release();
      }
    } finally {
      CURRENT.remove();
    }
  }
}
