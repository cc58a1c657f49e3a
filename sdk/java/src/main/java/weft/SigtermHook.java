package weft;

import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** Delays the exit of the JVM at SIGTERM until the consumers have finished their jobs. */
final class SigtermHook {
  /** The consumers that are open. */
  private static final Set<GroupConsumer> CONSUMERS = ConcurrentHashMap.newKeySet();

  /** Exists only while a consumer does, because a hook keeps its class loader alive. */
  private static Thread hook;

  private SigtermHook() {}

  static synchronized void add(GroupConsumer consumer) {
    CONSUMERS.add(consumer);
    if (hook == null) {
      Thread created = new Thread(SigtermHook::run, "weft-sigterm");
      hook = unlessExiting(() -> Runtime.getRuntime().addShutdownHook(created)) ? created : null;
    }
  }

  static synchronized void remove(GroupConsumer consumer) {
    CONSUMERS.remove(consumer);
    if (CONSUMERS.isEmpty() && hook != null) {
      unlessExiting(() -> Runtime.getRuntime().removeShutdownHook(hook));
      hook = null;
    }
  }

  private static boolean unlessExiting(Runnable change) {
    try {
      change.run();
      return true;
    } catch (IllegalStateException | SecurityException refused) {
      return false;
    }
  }

  static boolean isSigtermReceived() {
    // The JVM runs a signal's exit on a thread of this name.
    return Thread.getAllStackTraces().keySet().stream()
        .anyMatch(thread -> thread.getName().equals("SIGTERM handler"));
  }

  private static void run() {
    // Hooks also run for System.exit, which a handler may have called.
    if (!isSigtermReceived()) {
      return;
    }
    List<GroupConsumer> consumers = List.copyOf(CONSUMERS);
    consumers.forEach(GroupConsumer::stopStarting);
    consumers.forEach(GroupConsumer::finishJobs);
  }
}
