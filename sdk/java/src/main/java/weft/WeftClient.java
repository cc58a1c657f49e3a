package weft;

import io.grpc.Channel;
import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import java.util.function.Function;
import weft.v1.CancelDelayedEventRequest;
import weft.v1.CancelDelayedEventResponse;
import weft.v1.Condition;
import weft.v1.Event;
import weft.v1.EventsGrpc;
import weft.v1.JobRequest;
import weft.v1.ListDelayedEventsRequest;
import weft.v1.ListDelayedEventsResponse;
import weft.v1.ReplyEvent;
import weft.v1.RequestEvent;
import weft.v1.SchedulesGrpc;
import weft.v1.Ticket;
import weft.v1.TicketRequest;

/**
 * A connection to a Weft cluster that fails over between its nodes. It is thread-safe, so one
 * client per process is enough.
 *
 * <pre>{@code
 * try (WeftClient client = WeftClient.connect()) {
 *   client.publish("orders", WeftEvent.of("customer-7", "one espresso")).join();
 *   client.consumer("orders", "billing").start(order -> bill(order.event().text())).await();
 * }
 * }</pre>
 */
public final class WeftClient implements AutoCloseable {
  private static final String REPLY_TO = "weft-reply-to";
  private static final String CORRELATION_ID = "weft-correlation-id";

  /** The node reports a request's timeout, so the client waits this much longer. */
  private static final int REPLY_MARGIN_MS = 2000;

  private record ProducerKey(String topic, AckLevel ack) {}

  final ConnectionManager connections;

  /** The sessions that further producers may join. Confined to the event loop. */
  final Map<ProducerSettings, ProducerSession> sharedSessions = new HashMap<>();

  final Set<WeftProducer> producers = ConcurrentHashMap.newKeySet();
  final Set<GroupConsumer> consumers = ConcurrentHashMap.newKeySet();
  final Set<ObserverStream> observers = ConcurrentHashMap.newKeySet();
  final Set<KeyLock> locks = ConcurrentHashMap.newKeySet();
  final Set<ServiceRegistration> registrations = ConcurrentHashMap.newKeySet();

  private final Map<ProducerKey, WeftProducer> sharedProducers = new ConcurrentHashMap<>();
  private final Object lifecycle = new Object();
  private CompletableFuture<Void> closed;
  private boolean isClosed;

  /** The producers that were open when the client closed. */
  private volatile List<WeftProducer> lastProducers = List.of();

  private WeftClient(ClientSettings settings) {
    connections = new ConnectionManager(settings);
  }

  /**
   * Connects to the given nodes, or else to those in {@code WEFT_SERVER}, or to 127.0.0.1:7400.
   *
   * @throws WeftException see {@link ClientBuilder#connect}
   */
  public static WeftClient connect(String... servers) {
    return builder().servers(servers).connect();
  }

  /** Returns a builder for a client with a token, TLS, a namespace or other options. */
  public static ClientBuilder builder() {
    return new ClientBuilder(System.getenv());
  }

  static WeftClient open(ClientSettings settings) {
    WeftClient client = new WeftClient(settings);
    ConnectionManager connections = client.connections;
    try {
      EventLoop.await(
          CompletableFuture.supplyAsync(
                  () -> connections.connection(settings.requestTimeoutMs()), connections.loop)
              .thenCompose(waiter -> waiter));
    } catch (WeftException error) {
      connections.loop.execute(connections::close);
      throw error;
    }
    return client;
  }

  /** Returns the connection state without blocking, for example for a readiness probe. */
  public ConnectionState state() {
    return connections.state.get();
  }

  /** Publishes an event through the topic's shared producer; see {@link WeftProducer#publish}. */
  public CompletableFuture<PublishReceipt> publish(String topic, WeftEvent event) {
    return publish(topic, event, AckLevel.COMMITTED);
  }

  /** Publishes an event with an acknowledgement level. Each level has its own event order. */
  public CompletableFuture<PublishReceipt> publish(String topic, WeftEvent event, AckLevel ack) {
    return publish(topic, event, ack, null, null);
  }

  /** Publishes an event with a timeout; see {@link WeftProducer#publishWithin}. */
  public CompletableFuture<PublishReceipt> publishWithin(
      String topic, WeftEvent event, Duration timeout) {
    return publishWithin(topic, event, AckLevel.COMMITTED, timeout);
  }

  /** Publishes an event with an acknowledgement level and a timeout. */
  public CompletableFuture<PublishReceipt> publishWithin(
      String topic, WeftEvent event, AckLevel ack, Duration timeout) {
    return publish(topic, event, ack, null, Objects.requireNonNull(timeout, "timeout"));
  }

  CompletableFuture<PublishReceipt> publish(
      String topic, WeftEvent event, AckLevel ack, Condition condition, Duration timeout) {
    ProducerKey key = new ProducerKey(topic, ack);
    WeftProducer producer = sharedProducers.get(key);
    if (producer == null) {
      try {
        producer = sharedProducers.computeIfAbsent(key, _ -> producer(topic).ack(ack).build());
      } catch (WeftException error) {
        return CompletableFuture.failedFuture(error);
      }
    }
    return producer.publish(event, condition, timeout);
  }

  /** Flushes all producers; see {@link WeftProducer#flush}. */
  public CompletableFuture<Void> flush() {
    return UnreadFailures.flush(List.copyOf(producers), connections.loop);
  }

  /** Like {@link #flush}, but the future fails with {@code DEADLINE} after a timeout. */
  public CompletableFuture<Void> flushWithin(Duration timeout) {
    return connections.loop.withDeadline(
        flush(), Errors.timeoutMs(timeout), "flushing did not finish");
  }

  /**
   * Returns the state of a delayed event, given the partition and ticket of its receipt. The future
   * fails with {@code NOT_FOUND} if the ticket does not exist, or is not among the last 10,000 of
   * its shard that have ended.
   */
  public CompletableFuture<Ticket> describeTicket(String topic, int partition, long ticket) {
    return callTicket(SchedulesGrpc.getDescribeTicketMethod(), topic, partition, ticket);
  }

  /**
   * Cancels a delayed event, unless it has been delivered. The result's state reports which. It is
   * safe to repeat, and fails like {@link #describeTicket}.
   */
  public CompletableFuture<Ticket> cancelTicket(String topic, int partition, long ticket) {
    return callTicket(SchedulesGrpc.getCancelTicketMethod(), topic, partition, ticket);
  }

  /**
   * Cancels the waiting delayed events with this source, which can be empty, and ID. The result is
   * whether there were any.
   */
  public CompletableFuture<Boolean> cancelDelayed(String topic, String source, String id) {
    CancelDelayedEventRequest request =
        CancelDelayedEventRequest.newBuilder()
            .setTopic(topic)
            .setNamespace(namespace())
            .setSource(source)
            .setId(id)
            .build();
    return connections.loop.expose(
        call(SchedulesGrpc.getCancelDelayedEventMethod(), request)
            .thenApply(CancelDelayedEventResponse::getCancelled));
  }

  /**
   * Returns up to 1,000 of a topic's waiting delayed events.
   *
   * @param pageToken empty, or the next page token of the previous page
   */
  public CompletableFuture<ListDelayedEventsResponse> listDelayed(String topic, String pageToken) {
    ListDelayedEventsRequest request =
        ListDelayedEventsRequest.newBuilder()
            .setTopic(topic)
            .setNamespace(namespace())
            .setPageToken(pageToken)
            .build();
    return connections.loop.expose(call(SchedulesGrpc.getListDelayedEventsMethod(), request));
  }

  private CompletableFuture<Ticket> callTicket(
      MethodDescriptor<TicketRequest, Ticket> method, String topic, int partition, long ticket) {
    TicketRequest request =
        TicketRequest.newBuilder()
            .setTopic(topic)
            .setNamespace(namespace())
            .setPartition(partition)
            .setTicket(ticket)
            .build();
    return connections.loop.expose(call(method, request));
  }

  private <Q, R> CompletableFuture<R> call(MethodDescriptor<Q, R> method, Q request) {
    return UnaryCall.idempotent(connections, method, request, requestTimeoutMs()).start();
  }

  /** Names the job of a published event in a group. An {@code ACCEPTED} receipt names none. */
  public JobHandle job(String topic, String group, PublishReceipt receipt) {
    JobRequest.Builder job = JobRequest.newBuilder().setPartition(receipt.partition());
    receipt.offset().ifPresent(job::setOffset);
    receipt.ticket().ifPresent(job::setTicket);
    return new JobHandle(this, topic, group, job);
  }

  /**
   * Names a job by its event's source, which can be empty, and ID. Only delayed and recent events
   * are found in this way.
   */
  public JobHandle jobWithId(String topic, String group, String source, String id) {
    return new JobHandle(this, topic, group, JobRequest.newBuilder().setSource(source).setId(id));
  }

  /** Returns a builder for a producer with its own settings. */
  public ProducerBuilder producer(String topic) {
    return new ProducerBuilder(this, topic);
  }

  /** Returns a builder for a member of a consumer group. */
  public ConsumerBuilder consumer(String topic, String group) {
    return consumer(List.of(topic), group);
  }

  /** Returns a builder for a consumer that joins the same group on several topics. */
  public ConsumerBuilder consumer(Collection<String> topics, String group) {
    return new ConsumerBuilder(this, List.copyOf(topics), group);
  }

  /** Returns a builder for an observer, which reads a topic without a group or acks. */
  public ObserverBuilder observer(String topic) {
    return new ObserverBuilder(this, topic);
  }

  /** Returns a compacted topic as a key-value store. */
  public KeyValueStore keyValue(String topic) {
    return new KeyValueStore(this, topic, null, null);
  }

  /** Returns the operations on queued calls. */
  public CallQueue calls() {
    return new CallQueue(connections, requestTimeoutMs());
  }

  /** Returns the operations on topics and consumer groups. */
  public TopicAdmin topics() {
    return new TopicAdmin(connections, requestTimeoutMs());
  }

  /** Publishes a request, and returns the first reply within the client's request timeout. */
  public CompletableFuture<WeftEvent> request(String topic, WeftEvent event) {
    int timeoutMs = Math.min(requestTimeoutMs(), 600_000);
    return request(topic, event, Duration.ofMillis(timeoutMs));
  }

  /**
   * Publishes a request, and returns the first reply. The future fails with {@code NO_RESPONDER} if
   * the topic has no subscriber, and with {@code DEADLINE} after the timeout of up to 10 minutes.
   * The request is retried only if no subscriber can have received it.
   */
  public CompletableFuture<WeftEvent> request(String topic, WeftEvent event, Duration timeout) {
    int timeoutMs = Errors.millis("timeout", timeout, 1, 600_000);
    RequestEvent request =
        RequestEvent.newBuilder()
            .setTopic(topic)
            .setNamespace(namespace())
            .setEvent(Tracing.inject(event.proto()))
            .setTimeoutMs(timeoutMs)
            .build();
    return connections.loop.expose(
        UnaryCall.atMostOnce(
                connections, EventsGrpc.getRequestMethod(), request, timeoutMs + REPLY_MARGIN_MS)
            .start()
            .thenApply(response -> new WeftEvent(response.getReplies(0))));
  }

  /**
   * Replies to a request. The future fails with {@code NOT_FOUND} if the requester no longer waits,
   * and with {@code INVALID_ARGUMENT} if the event is not a request.
   */
  public CompletableFuture<Void> reply(WeftEvent request, WeftEvent reply) {
    String replyTo = request.headers().get(REPLY_TO);
    if (replyTo == null) {
      return CompletableFuture.failedFuture(
          Errors.invalid("the event has no " + REPLY_TO + " header; reply only to requests"));
    }
    Event.Builder event = Tracing.inject(reply.proto()).toBuilder();
    if (!request.id().isEmpty() && !event.containsHeaders(CORRELATION_ID)) {
      event.putHeaders(CORRELATION_ID, request.id());
    }
    ReplyEvent message = ReplyEvent.newBuilder().setReplyTo(replyTo).setEvent(event).build();
    return connections.loop.expose(
        UnaryCall.atMostOnce(connections, EventsGrpc.getReplyMethod(), message, requestTimeoutMs())
            .start()
            .thenRun(() -> {}));
  }

  /**
   * Returns a builder for registering a service instance.
   *
   * @param service a full gRPC service name, {@code thrift:NAME} or {@code http:NAME}
   * @param address the instance's {@code host:port}, as reachable from the nodes
   */
  public InstanceBuilder instance(String service, String address) {
    return new InstanceBuilder(this, service, address);
  }

  /**
   * Returns a channel for generated stubs, which adds the token and namespace to each call. New
   * calls follow a failover. Calls in flight on a failed node fail, and are not retried.
   */
  public Channel channel() {
    return new FailoverChannel(connections);
  }

  /**
   * Deregisters instances, closes consumers and observers, flushes producers and disconnects. If a
   * handler calls this method, it returns at once, and closing continues in the background.
   *
   * @throws WeftException once closed, the error of a publish whose future the application has
   *     ignored
   */
  @Override
  public void close() {
    close(CloseTimeout.perWait(connections), CompletableFuture::join);
  }

  /**
   * Like {@link #close}, with one timeout for all waits instead of the close timeout for each.
   *
   * @throws WeftException {@code DEADLINE} if work was abandoned; the client is closed regardless
   */
  public void closeWithin(Duration timeout) {
    CloseTimeout limit = CloseTimeout.total(connections.loop, timeout);
    close(limit, limit::await);
  }

  private void close(CloseTimeout timeout, Consumer<CompletableFuture<Void>> await) {
    CompletionTask.detachCurrent();
    boolean isHandlerThread = consumers.stream().anyMatch(GroupConsumer::isHandlerThread);
    CompletableFuture<Void> done;
    synchronized (lifecycle) {
      closed = closed == null ? shutDown(Thread.currentThread(), timeout) : closed;
      done = closed;
    }
    if (isHandlerThread) {
      // The client's threads are daemons, so the JVM could exit before pending events are stored.
      Thread keepAlive = new Thread(done::join, "weft-close");
      keepAlive.setDaemon(false);
      keepAlive.start();
    } else {
      await.accept(done);
      UnreadFailures.throwAny(lastProducers);
    }
  }

  private CompletableFuture<Void> shutDown(Thread closer, CloseTimeout timeout) {
    // Running handlers may still publish, so producers close after consumers.
    return closeSubscribers(closer, timeout)
        .thenComposeAsync(
            _ -> {
              synchronized (lifecycle) {
                isClosed = true;
              }
              locks.forEach(KeyLock::end);
              lastProducers = List.copyOf(producers);
              return CompletableFuture.allOf(
                  closeSubscribers(closer, timeout),
                  all(producers, producer -> producer.closeAsync(timeout)));
            },
            connections.loop)
        .thenRunAsync(connections::close, connections.loop);
  }

  private CompletableFuture<Void> closeSubscribers(Thread closer, CloseTimeout timeout) {
    observers.forEach(ObserverStream::close);
    return CompletableFuture.allOf(
        all(registrations, registration -> registration.closeAsync(timeout)),
        all(consumers, consumer -> consumer.closeAsync(closer, timeout)));
  }

  private static <T> CompletableFuture<Void> all(
      Set<T> resources, Function<T, CompletableFuture<Void>> step) {
    return CompletableFuture.allOf(
        resources.stream().map(step).toArray(CompletableFuture<?>[]::new));
  }

  /** Adds a resource to those that the client closes. */
  <T> T track(Set<T> resources, T resource) {
    synchronized (lifecycle) {
      if (isClosed) {
        throw Errors.closed("client");
      }
      resources.add(resource);
    }
    return resource;
  }

  int requestTimeoutMs() {
    return connections.settings.requestTimeoutMs();
  }

  String namespace() {
    return connections.settings.namespace();
  }
}
