package weft;

/** Processes the events of a consumer group. */
@FunctionalInterface
public interface DeliveryHandler {
  /**
   * Processes one event. Returning acks it and throwing nacks it, unless the handler has already
   * settled it. If the delivery becomes stale, the thread is interrupted.
   *
   * @throws Exception to have the event redelivered; the message is recorded as the reason
   */
  void handle(ReceivedEvent delivery) throws Exception;
}
