package weft;

import java.lang.management.ManagementFactory;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.function.LongSupplier;

/**
 * A timer that pauses while the JVM loads classes. The first connection loads gRPC, Netty and TLS,
 * which under a small CPU limit takes longer than the request timeout. Confined to the event loop.
 */
final class ColdStartTimer {
  /** The application's other threads may never stop loading classes. */
  private static final long PAUSE_MS_MAX = 60_000;

  private static final long TICK_MS = 250;

  private final LongSupplier loadedClasses;
  private long lastLoadedClasses;
  private long lastTickMs;
  private long remainingMs;
  private long pauseRemainingMs = PAUSE_MS_MAX;

  ColdStartTimer(long nowMs, long timeoutMs, LongSupplier loadedClasses) {
    this.loadedClasses = loadedClasses;
    lastLoadedClasses = loadedClasses.getAsLong();
    lastTickMs = nowMs;
    remainingMs = timeoutMs;
  }

  /** Runs a task on each tick after the timeout, until the returned future is cancelled. */
  static Future<?> start(EventLoop loop, long timeoutMs, Runnable task) {
    LongSupplier loadedClasses = classCounter();
    ColdStartTimer timer = new ColdStartTimer(nowMs(), timeoutMs, loadedClasses);
    return loop.every(
        TICK_MS,
        () -> {
          if (timer.tick(nowMs())) {
            task.run();
          }
        });
  }

  /** Accounts for the time since the previous tick, and returns whether the timer has expired. */
  boolean tick(long nowMs) {
    long loaded = loadedClasses.getAsLong();
    long elapsedMs = nowMs - lastTickMs;
    long pausedMs = loaded == lastLoadedClasses ? 0 : Math.min(elapsedMs, pauseRemainingMs);
    lastLoadedClasses = loaded;
    lastTickMs = nowMs;
    pauseRemainingMs -= pausedMs;
    remainingMs -= elapsedMs - pausedMs;
    return remainingMs <= 0;
  }

  private static LongSupplier classCounter() {
    try {
      return ManagementFactory.getClassLoadingMXBean()::getTotalLoadedClassCount;
    } catch (LinkageError missing) {
      // A runtime built with jlink may lack the module java.management. The timer never pauses.
      return () -> 0;
    }
  }

  private static long nowMs() {
    return TimeUnit.NANOSECONDS.toMillis(System.nanoTime());
  }
}
