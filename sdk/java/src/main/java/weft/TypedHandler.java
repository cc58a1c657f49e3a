package weft;

/**
 * Processes the decoded events of a consumer group.
 *
 * @param <T> the type of the payloads
 */
@FunctionalInterface
public interface TypedHandler<T> {
  /**
   * Processes one event with its decoded payload, like {@link DeliveryHandler#handle}.
   *
   * @throws Exception to have the event redelivered; the message is recorded as the reason
   */
  void handle(ReceivedEvent delivery, T value) throws Exception;
}
