package weft;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import weft.DeliveryTable.BatchLimits;
import weft.WeftException.Code;
import weft.v1.GroupSettings;
import weft.v1.StartAt;
import weft.v1.SubscribeOpen;

/** Configures a member of a consumer group. Created by {@link WeftClient#consumer}. */
public final class ConsumerBuilder {
  private static final int PREFETCH_MAX = 10_000;

  private final WeftClient client;
  private final List<String> topics;
  private final SubscribeOpen.Builder open = SubscribeOpen.newBuilder();
  private final GroupSettings.Builder declared = GroupSettings.newBuilder();
  private boolean updatesGroup;
  private List<String> priorities = List.of();
  private int concurrency = 1;
  private int prefetch = 256;
  private int handlerTimeoutMs = 3_600_000;
  private int batchEventsMax = 100;
  private int batchWaitMs = 100;
  private int timeoutMs;
  private Executor executor;

  /** Tests raise this, so that a slow machine releases no delivery. */
  long waitNanosMax = Prefetch.WAIT_NANOS_MAX;

  ConsumerBuilder(WeftClient client, List<String> topics, String group) {
    if (group.isEmpty() || topics.isEmpty()) {
      throw Errors.invalid("the group or the topic list is empty; name a group and a topic");
    }
    this.client = client;
    this.topics = topics.stream().distinct().toList();
    timeoutMs = client.requestTimeoutMs();
    executor = client.connections.loop.workers;
    open.setGroup(group).setNamespace(client.namespace()).setWatchSettings(true);
  }

  /** Sets how many handlers may run at once. Each key stays in order. Defaults to 1. */
  public ConsumerBuilder concurrency(int concurrency) {
    this.concurrency = Errors.inRange("concurrency", concurrency, 1, PREFETCH_MAX);
    return this;
  }

  /**
   * Sets the maximum number of unsettled deliveries per topic: 1 to 10,000, and at least the
   * concurrency. They are also limited to 32 MiB. Defaults to 256. Within these limits, the
   * consumer fetches only about 100 ms of work ahead.
   */
  public ConsumerBuilder prefetch(int prefetch) {
    this.prefetch = Errors.inRange("prefetch", prefetch, 1, PREFETCH_MAX);
    return this;
  }

  /** Prefers the topics in the order in which they are listed. By default, they take turns. */
  public ConsumerBuilder prioritize() {
    priorities = topics;
    return this;
  }

  /** Runs handlers on this executor, which is not shut down. Defaults to a pool of the client. */
  public ConsumerBuilder executor(Executor executor) {
    this.executor = Objects.requireNonNull(executor, "executor");
    return this;
  }

  /** Limits joining the group. Defaults to the client's request timeout. */
  public ConsumerBuilder timeout(Duration timeout) {
    timeoutMs = Errors.timeoutMs(timeout);
    return this;
  }

  /**
   * Sets when the handler of {@link #startBatch} is called: once {@code eventsMax} (1 to 10,000)
   * deliveries are waiting, or {@code waitMax} after the first has arrived. Defaults to 100 events
   * and 100 ms.
   */
  public ConsumerBuilder batch(int eventsMax, Duration waitMax) {
    batchEventsMax = Errors.inRange("eventsMax", eventsMax, 1, PREFETCH_MAX);
    batchWaitMs = Errors.millis("waitMax", waitMax, 0, Integer.MAX_VALUE);
    return this;
  }

  /**
   * Sets how long the application may hold a delivery. It is then nacked, and its handler is
   * interrupted. A handler that does not return is replaced, and the consumer fails with {@code
   * DEADLINE} if too many accumulate. Time in the prefetch queue does not count. Defaults to 1 h.
   */
  public ConsumerBuilder handlerTimeout(Duration timeout) {
    handlerTimeoutMs = Errors.millis("handlerTimeout", timeout, 1, Integer.MAX_VALUE);
    return this;
  }

  /** Another name for {@link #handlerTimeout}. */
  public ConsumerBuilder maxExtension(Duration duration) {
    return handlerTimeout(duration);
  }

  /** If this consumer creates the group, sets its ack deadline. Defaults to 30 s. */
  public ConsumerBuilder ackDeadline(Duration deadline) {
    open.setAckDeadlineMs(Errors.millis("ackDeadline", deadline, 10, 3_600_000));
    declared.setAckDeadlineMs(open.getAckDeadlineMs());
    return this;
  }

  /** If this consumer creates the group, skips the events that are already stored. */
  public ConsumerBuilder fromNow() {
    open.setStart(StartAt.START_AT_NOW);
    return this;
  }

  /** If this consumer creates the group, sets its filter, such as {@code type = order.placed}. */
  public ConsumerBuilder filter(String filter) {
    open.setFilter(filter);
    declared.setFilter(filter);
    return this;
  }

  /**
   * Applies a wider {@link #filter} and a longer {@link #ackDeadline} to an existing group before
   * joining it. Any other difference is logged, so an older release of the application cannot make
   * the group skip a newer one's events.
   */
  public ConsumerBuilder updateGroup() {
    updatesGroup = true;
    return this;
  }

  /**
   * Joins the group, creating it if necessary, and runs a handler in the background. The consumer
   * keeps the JVM alive until it is closed or fails.
   *
   * @throws WeftException if the group cannot be joined, for example {@code UNKNOWN_TOPIC}
   */
  public GroupConsumer start(DeliveryHandler handler) {
    Objects.requireNonNull(handler, "handler");
    return dispatch(batch -> handleInContext(handler, batch.getFirst()), BatchLimits.SINGLE);
  }

  /**
   * Like {@link #start}, but decodes each payload. An event that cannot be decoded is dead-lettered
   * without a call of the handler, because a retry would fail again. A key's deletion has no value,
   * so it is dead-lettered too.
   */
  public <T> GroupConsumer startTyped(EventSerializer<T> serializer, TypedHandler<T> handler) {
    return start(decoding(serializer, handler));
  }

  /**
   * Like {@link #startTyped(EventSerializer, TypedHandler)}, but passes the deletions of keys to
   * {@code onDelete}.
   */
  public <T> GroupConsumer startTyped(
      EventSerializer<T> serializer, TypedHandler<T> handler, DeliveryHandler onDelete) {
    Objects.requireNonNull(onDelete, "onDelete");
    DeliveryHandler onValue = decoding(serializer, handler);
    return start(delivery -> (delivery.isDeletion() ? onDelete : onValue).handle(delivery));
  }

  /**
   * Like {@link #start}, with a handler of batches; see {@link #batch}. The concurrency counts
   * batches, and the prefetch limit is raised to fit them.
   */
  public GroupConsumer startBatch(BatchHandler handler) {
    Objects.requireNonNull(handler, "handler");
    BatchLimits limits =
        new BatchLimits(batchEventsMax, TimeUnit.MILLISECONDS.toNanos(batchWaitMs));
    return dispatch(batch -> handler.handle(List.copyOf(batch)), limits);
  }

  /**
   * Joins the group, creating it if necessary, for iteration. Settle each delivery explicitly.
   *
   * @throws WeftException if the group cannot be joined, for example {@code UNKNOWN_TOPIC}
   */
  public EventStream<ReceivedEvent> open() {
    return join(0, BatchLimits.SINGLE).asStream();
  }

  private static <T> DeliveryHandler decoding(
      EventSerializer<T> serializer, TypedHandler<T> handler) {
    Objects.requireNonNull(serializer, "serializer");
    Objects.requireNonNull(handler, "handler");
    return delivery -> {
      T value;
      try {
        if (delivery.isDeletion()) {
          throw Errors.invalid(
              "the event is a key's deletion, which has no value; pass onDelete to startTyped");
        }
        value = delivery.event().decode(serializer);
      } catch (WeftException error) {
        EventLoop.LOG.log(Level.WARNING, "dead-lettering " + delivery + ": " + error.detail());
        delivery.park(error.detail());
        return;
      }
      handler.handle(delivery, value);
    };
  }

  private static void handleInContext(DeliveryHandler handler, ReceivedEvent delivery)
      throws Exception {
    Runnable restoreContext = Tracing.activate(delivery.event().proto());
    try {
      handler.handle(delivery);
    } catch (WeftException error) {
      if (error != delivery.resultError) {
        throw error;
      }
      // The handler has done its work, and a retry would produce the same result.
      if (delivery.stream.keepsResults) {
        EventLoop.LOG.log(Level.WARNING, "dead-lettering " + delivery + ": " + error.detail());
        delivery.park("the handler's result cannot be kept: " + error.detail());
      } else {
        EventLoop.LOG.log(
            Level.WARNING, "acking " + delivery + " without its result: " + error.detail());
      }
    } finally {
      restoreContext.run();
    }
  }

  private GroupConsumer dispatch(BatchHandler handler, BatchLimits limits) {
    GroupConsumer consumer = join(concurrency, limits);
    consumer.dispatch(handler, limits, executor, concurrency);
    return consumer;
  }

  private void update(String topic) {
    try {
      client
          .topics()
          .changeGroup(topic, open.getGroup(), true, it -> it.mergeFrom(declared.build()));
    } catch (WeftException error) {
      // Joining creates a missing group with these settings.
      if (error.code() != Code.UNKNOWN_GROUP) {
        throw error;
      }
    }
  }

  private GroupConsumer join(int handlers, BatchLimits limits) {
    if (updatesGroup) {
      topics.forEach(this::update);
    }
    open.setPrefetch(Math.max(prefetch, Math.min(concurrency * limits.eventsMax(), PREFETCH_MAX)));
    List<SubscribeOpen> requests =
        topics.stream().map(topic -> open.setTopic(topic).build()).toList();
    Prefetch window = new Prefetch(open.getPrefetch(), handlers, limits.eventsMax(), priorities);
    window.waitNanosMax = waitNanosMax;
    GroupConsumer consumer = new GroupConsumer(client, requests, window, handlerTimeoutMs);
    client.track(client.consumers, consumer).join(timeoutMs);
    return consumer;
  }
}
