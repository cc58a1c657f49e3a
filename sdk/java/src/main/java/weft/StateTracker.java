package weft;

import java.lang.System.Logger.Level;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiConsumer;

/** Holds the connection state, and reports its changes. Only the event loop changes it. */
final class StateTracker {
  /** Bounds the changes that wait for a blocked listener. */
  private static final int UNREPORTED_MAX = 1024;

  private final EventLoop loop;
  private final BiConsumer<ConnectionState, WeftException> listener;
  private final Deque<Runnable> unreported = new ArrayDeque<>();
  private boolean isListenerRunning;
  private Runnable countDisconnection = () -> {};
  private volatile ConnectionState state;

  StateTracker(EventLoop loop, BiConsumer<ConnectionState, WeftException> listener) {
    this.loop = loop;
    this.listener = listener;
  }

  /** Returns the state, or null before the first connection. */
  ConnectionState get() {
    return state;
  }

  void set(ConnectionState next, WeftException cause) {
    if (next == ConnectionState.CONNECTED) {
      countDisconnection = Metrics.countConnection(state != null);
    } else if (state == ConnectionState.CONNECTED) {
      countDisconnection.run();
    }
    state = next;

    if (unreported.size() == UNREPORTED_MAX) {
      // Dropping a pair keeps the states alternating.
      unreported.remove();
      unreported.remove();
    }
    unreported.add(() -> listener.accept(next, cause));
    reportNext();
  }

  private void reportNext() {
    if (isListenerRunning || unreported.isEmpty()) {
      return;
    }
    isListenerRunning = true;
    CompletableFuture.runAsync(unreported.remove(), loop.workers)
        .whenCompleteAsync(
            (_, error) -> {
              if (error != null) {
                EventLoop.LOG.log(Level.WARNING, "the state listener failed", error.getCause());
              }
              isListenerRunning = false;
              reportNext();
            },
            loop);
  }
}
