package weft;

import java.util.List;

/** Processes the events of a consumer group in batches. */
@FunctionalInterface
public interface BatchHandler {
  /**
   * Processes one or more events. Returning acks, and throwing nacks, each delivery that the
   * handler has not settled itself. Unless the group is unordered, a batch has at most one event
   * per key. If all unsettled deliveries become stale, the thread is interrupted.
   *
   * <p>If a batch fails after a redelivery, or in a group that allows only one delivery, this is
   * called again with each half, so that only an event that fails alone is dead-lettered.
   *
   * @param batch an unmodifiable list
   * @throws Exception to have the events redelivered; the message is recorded as the reason
   */
  void handle(List<ReceivedEvent> batch) throws Exception;
}
