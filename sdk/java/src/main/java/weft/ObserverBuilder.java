package weft;

import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import weft.v1.StartAt;
import weft.v1.SubscribeOpen;

/** Configures an observer, a subscriber without a group. Created by {@link WeftClient#observer}. */
public final class ObserverBuilder {
  private final WeftClient client;
  private final SubscribeOpen.Builder open = SubscribeOpen.newBuilder();
  private int timeoutMs;

  ObserverBuilder(WeftClient client, String topic) {
    this.client = client;
    timeoutMs = client.requestTimeoutMs();
    open.setTopic(topic);
  }

  /** Starts with the first retained event. By default, only new events are read. */
  public ObserverBuilder fromEarliest() {
    open.clearOffsets().setStart(StartAt.START_AT_EARLIEST);
    return this;
  }

  /** Starts with the first event stored at or after a time. */
  public ObserverBuilder fromTime(Instant time) {
    open.clearOffsets().setStart(StartAt.START_AT_TIME).setTimeMs(time.toEpochMilli());
    return this;
  }

  /** Reads only the partitions in the map, each from its offset. */
  public ObserverBuilder fromOffsets(Map<Integer, Long> offsets) {
    if (offsets.isEmpty()) {
      throw Errors.invalid("the offsets are empty; name at least one partition");
    }
    open.clearOffsets().putAllOffsets(offsets).setStart(StartAt.START_AT_OFFSET);
    return this;
  }

  /** Ends the stream after the events that were stored when it opened or last reconnected. */
  public ObserverBuilder untilEnd() {
    open.setUntilEnd(true);
    return this;
  }

  /** Reads only the events that match a filter, such as {@code type = order.placed}. */
  public ObserverBuilder filter(String filter) {
    open.setFilter(filter);
    return this;
  }

  /** Limits {@link #open}. Defaults to the client's request timeout. */
  public ObserverBuilder timeout(Duration timeout) {
    timeoutMs = Errors.timeoutMs(timeout);
    return this;
  }

  /**
   * Starts observing. The node sends events only as fast as the application reads them.
   *
   * @throws WeftException if the topic cannot be read, for example {@code UNKNOWN_TOPIC}
   */
  public EventStream<ObservedEvent> open() {
    return ObserverStream.open(client, open.clone(), timeoutMs, List.of(), _ -> true);
  }
}
