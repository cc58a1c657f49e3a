package weft;

import java.util.HashSet;
import java.util.List;
import java.util.Set;

/**
 * Decides how many deliveries a consumer requests beyond those that the application has. The number
 * grows while the application can work them off within 100 ms, and halves otherwise. The lock of
 * the {@link DeliveryTable} guards it.
 */
final class Prefetch {
  static final long WAIT_NANOS_MAX = 1_000_000_000;

  /** The work that a consumer fetches ahead of its handlers. */
  private static final long HORIZON_NANOS = 100_000_000;

  /** How long an idle handler is reserved for the preferred topics. */
  private static final long TURN_NANOS = 100_000_000;

  /** The maximum number of unsettled deliveries per topic. */
  final int limit;

  /** The number of handlers, or 0 if the application takes deliveries in a loop. */
  final int handlers;

  final int batchSize;

  /** All topics if the consumer prefers some, and otherwise none. */
  final List<String> priorities;

  /**
   * Only these topics are asked, or else the fastest one would get every idle handler. They are
   * those of high priority, or without priorities, those whose deliveries were released.
   */
  private final Set<String> preferred = new HashSet<>();

  /** How long a delivery waits for the application before it is released to the group. */
  long waitNanosMax = WAIT_NANOS_MAX;

  private int ahead;
  private double meanNanos;
  private boolean hasTurn;
  private long turnEndNanos;

  Prefetch(int limit, int handlers, int batchSize, List<String> priorities) {
    this.priorities = priorities;
    this.limit = limit;
    this.handlers = handlers;
    this.batchSize = batchSize;
  }

  /** With priorities, stops asking for the topics after this one. */
  void onArrived(String topic) {
    if (isAsked(topic)) {
      preferred.clear();
      preferred.addAll(priorities.subList(0, priorities.indexOf(topic) + 1));
    }
  }

  private boolean isAsked(String topic) {
    return preferred.isEmpty() || preferred.contains(topic);
  }

  /** Returns whether the topic had its turn. */
  boolean onStarted(String topic) {
    return priorities.isEmpty() && !preferred.isEmpty() && preferred.remove(topic);
  }

  /** Records that a handler or a loop took some time for {@code count} deliveries. */
  void onFinished(int count, long elapsedNanos) {
    double slots = (double) Math.max(handlers, 1) * count;
    // A mean over the prefetched deliveries keeps a short stall from shrinking a large window.
    meanNanos += (elapsedNanos - meanNanos) * ((double) count / (ahead + count));
    if ((ahead + count) * meanNanos > HORIZON_NANOS * slots) {
      ahead /= 2;
    } else if (ahead < limit) {
      ahead += count;
    }
  }

  /** Records that deliveries were released because they waited too long. */
  void onOverdue(String topic, int free) {
    if (priorities.isEmpty()) {
      preferred.add(topic);
    }
    if (free == 0 && isAsked(topic)) {
      ahead = 0;
    }
  }

  /** Returns how many unstarted deliveries to request, if {@code free} can start now. */
  int spare(String topic, int free, long nowNanos) {
    if (free == 0 || preferred.isEmpty()) {
      hasTurn = false;
    } else if (!hasTurn) {
      hasTurn = true;
      turnEndNanos = nowNanos + TURN_NANOS;
    } else if (nowNanos - turnEndNanos >= 0) {
      hasTurn = false;
      preferred.clear();
    }
    return isAsked(topic) ? free + ahead : 0;
  }

  /** Returns the time until {@link #spare} changes by itself, or {@code Long.MAX_VALUE}. */
  long nanosUntilChange(long nowNanos) {
    return hasTurn ? turnEndNanos - nowNanos : Long.MAX_VALUE;
  }
}
