package weft;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * The future of a publish. The receipts of one response complete on one thread, so a callback that
 * waits for a later receipt first hands the remaining ones to another thread.
 *
 * <p>Its failure counts as unread until the application waits for it, or attaches a stage to it.
 */
final class ReceiptFuture<T> extends CompletableFuture<T> {
  /** Null for a dependent stage, and once the failure is counted or the future is read. */
  private UnreadFailures failures;

  private UnreadFailures.Tally tally;

  ReceiptFuture(UnreadFailures failures) {
    this.failures = failures;
  }

  @Override
  public <U> CompletableFuture<U> newIncompleteFuture() {
    markRead();
    return new ReceiptFuture<>(null);
  }

  @Override
  public boolean completeExceptionally(Throwable error) {
    // CompletableFuture.allOf attaches its stage without calling a method of this future.
    if (error instanceof WeftException failure && getNumberOfDependents() == 0) {
      count(failure);
    }
    return super.completeExceptionally(error);
  }

  @Override
  public T getNow(T valueIfAbsent) {
    if (isDone()) {
      markRead();
    }
    return super.getNow(valueIfAbsent);
  }

  @Override
  public T join() {
    prepareToWait();
    return super.join();
  }

  @Override
  public T get() throws InterruptedException, ExecutionException {
    prepareToWait();
    return super.get();
  }

  @Override
  public T get(long timeout, TimeUnit unit)
      throws InterruptedException, ExecutionException, TimeoutException {
    prepareToWait();
    return super.get(timeout, unit);
  }

  private synchronized void count(WeftException error) {
    if (failures != null) {
      tally = failures.add(error);
      failures = null;
    }
  }

  private synchronized void markRead() {
    failures = null;
    if (tally != null) {
      tally.unread().decrementAndGet();
      tally = null;
    }
  }

  private void prepareToWait() {
    markRead();
    if (!isDone()) {
      CompletionTask.detachCurrent();
    }
  }
}
