package weft;

import java.util.Collection;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import weft.WeftException.Code;

/**
 * A producer's failures since its last flush whose futures the application has ignored. It keeps
 * one error per code, so its size is bounded. Thread-safe.
 */
final class UnreadFailures {
  /** Counts the unread failures with one error code. */
  record Tally(WeftException error, AtomicLong unread) {}

  private final Map<Code, Tally> tallies = new LinkedHashMap<>();

  synchronized Tally add(WeftException error) {
    Tally tally = tallies.get(error.code());
    if (tally == null || tally.unread().get() == 0) {
      tally = new Tally(error, new AtomicLong());
      tallies.put(error.code(), tally);
    }
    tally.unread().incrementAndGet();
    return tally;
  }

  /** Throws the error of an unread failure, and forgets the failures of all producers. */
  static void throwAny(Collection<WeftProducer> producers) {
    WeftException error = takeAll(producers);
    if (error != null) {
      throw error.rethrown();
    }
  }

  /** Returns a future for the application, which flushes the producers and reports a failure. */
  static CompletableFuture<Void> flush(Collection<WeftProducer> producers, EventLoop loop) {
    CompletionTask.detachCurrent();
    CompletableFuture<Void> exposed = new CompletableFuture<>();
    CompletableFuture.allOf(
            producers.stream().map(WeftProducer::flushOnLoop).toArray(CompletableFuture<?>[]::new))
        .thenRunAsync(() -> report(producers, exposed), loop.callbacks);
    return exposed;
  }

  private static void report(Collection<WeftProducer> producers, CompletableFuture<Void> flush) {
    // A flush that has timed out leaves the failures to the next one.
    WeftException error = flush.isDone() ? null : takeAll(producers);
    if (error == null) {
      flush.complete(null);
    } else {
      flush.completeExceptionally(error);
    }
  }

  private static WeftException takeAll(Collection<WeftProducer> producers) {
    WeftException first = null;
    for (WeftProducer producer : producers) {
      WeftException error = producer.failures.take();
      first = first == null ? error : first;
    }
    return first;
  }

  private synchronized WeftException take() {
    tallies.values().removeIf(tally -> tally.unread().get() == 0);
    WeftException error = tallies.isEmpty() ? null : tallies.values().iterator().next().error();
    tallies.clear();
    return error;
  }
}
