package weft;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * The future of a publish. The receipts of one response complete on one thread, so a callback that
 * waits for a later receipt first hands the remaining ones to another thread.
 */
final class ReceiptFuture<T> extends CompletableFuture<T> {
  @Override
  public <U> CompletableFuture<U> newIncompleteFuture() {
    return new ReceiptFuture<>();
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

  private void prepareToWait() {
    if (!isDone()) {
      CompletionTask.detachCurrent();
    }
  }
}
