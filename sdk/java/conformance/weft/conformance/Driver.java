package weft.conformance;

import com.google.gson.JsonParser;
import io.grpc.Server;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.function.Consumer;
import weft.AckLevel;
import weft.CallQueue;
import weft.ClientBuilder;
import weft.ConnectionState;
import weft.ConsumerBuilder;
import weft.EpochFence;
import weft.EventStream;
import weft.GroupConsumer;
import weft.JobHandle;
import weft.KeyLock;
import weft.KeyValueStore;
import weft.LockBuilder;
import weft.ObservedEvent;
import weft.ObserverBuilder;
import weft.OutputEvent;
import weft.PublishCompression;
import weft.PublishReceipt;
import weft.ReceivedEvent;
import weft.ServiceRegistration;
import weft.SlotChange;
import weft.WeftClient;
import weft.WeftEvent;
import weft.WeftException;
import weft.WeftProducer;
import weft.v1.CreateTopicRequest;
import weft.v1.GroupSettings;
import weft.v1.Partitioner;
import weft.v1.QueuedCall;
import weft.v1.SlotEpoch;

/** Runs the conformance suite's commands, read as JSON lines, through the SDK's public API. */
public final class Driver {
  private static final Map<String, Object> OK = Map.of();

  private final Map<String, WeftClient> clients = new ConcurrentHashMap<>();

  /** One thread per client submits its events, which keeps them in command order. */
  private final Map<String, Executor> publishers = new HashMap<>();

  /** The clients that compress, with their producers by topic and acknowledgement level. */
  private final Map<String, Map<String, WeftProducer>> compressing = new ConcurrentHashMap<>();

  private final Map<String, List<String>> stateChanges = new ConcurrentHashMap<>();
  private final Map<String, CompletableFuture<Void>> closeReports = new ConcurrentHashMap<>();

  /** The function that pauses or resumes each consume command. */
  private final Map<Long, CompletableFuture<Consumer<Boolean>>> pausers = new ConcurrentHashMap<>();

  private final Map<Long, CompletableFuture<Void>> stopSignals = new ConcurrentHashMap<>();
  private final Executor threads = Executors.newCachedThreadPool();

  private Driver() {}

  /** Serves commands until the input ends. */
  public static void main(String[] arguments) throws IOException {
    Driver driver = new Driver();
    BufferedReader input =
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
    print(Map.of("ready", true));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      driver.accept(new Json(JsonParser.parseString(line).getAsJsonObject()));
    }
    System.exit(0);
  }

  private static void print(Map<String, Object> message) {
    byte[] line = (Json.GSON.toJson(message) + "\n").getBytes(StandardCharsets.UTF_8);
    System.out.write(line, 0, line.length);
    System.out.flush();
  }

  private static void emit(Json command, String kind, Object value) {
    print(Map.of("id", command.number("id"), kind, value));
  }

  private void accept(Json command) {
    CompletableFuture<Map<String, Object>> result;
    if (command.text("op").equals("publish")) {
      Executor publisher =
          publishers.computeIfAbsent(
              command.text("client"), _ -> Executors.newSingleThreadExecutor());
      result =
          CompletableFuture.supplyAsync(() -> publish(command), publisher).thenCompose(all -> all);
    } else {
      result = CompletableFuture.supplyAsync(() -> run(command), threads);
    }
    result.whenCompleteAsync(
        (ok, error) ->
            emit(command, error == null ? "ok" : "error", error == null ? ok : Codec.error(error)),
        threads);
  }

  private Map<String, Object> run(Json command) {
    WeftClient client = clients.get(command.text("client"));
    String topic = command.text("topic");
    String group = command.text("group");
    switch (command.text("op")) {
      case "connect" -> connect(command);
      case "close" -> {
        client.close();
        closeReports.get(command.text("client")).join();
      }
      case "pause" -> pauser(command.number("target")).join().accept(true);
      case "resume" -> pauser(command.number("target")).join().accept(false);
      case "stop" -> stopSignal(command.number("target")).complete(null);
      case "create_topic" -> client.topics().create(topic, request -> configure(command, request));
      case "create_group" ->
          client
              .topics()
              .createGroup(
                  topic, group, request -> configure(command, request.getSettingsBuilder()));
      case "send_unread" -> sendUnread(client.producer(topic).build(), command);
      case "consume" -> consume(client, command);
      case "observe" -> observe(client, command);
      case "kv_watch" -> watch(client.keyValue(topic), command);
      case "serve" -> serve(client, command);
      default -> {
        return query(client, command);
      }
    }
    return OK;
  }

  private Map<String, Object> query(WeftClient client, Json command) {
    String topic = command.text("topic");
    return switch (command.text("op")) {
      case "state" ->
          Map.of(
              "state", name(client.state()), "changes", stateChanges.get(command.text("client")));
      case "describe_topic" ->
          Map.of("partitions", client.topics().describe(topic).getTopic().getPartitions());
      case "set_partitions" ->
          Map.of(
              "partitions",
              client.topics().setPartitions(topic, command.integer("partitions")).getPartitions());
      case "truncate" ->
          Map.of(
              "starts",
              command.has("offset")
                  ? client
                      .topics()
                      .truncate(topic, command.integer("partition"), command.number("offset"))
                  : client.topics().truncate(topic));
      case "cancel_delayed" -> {
        Json event = command.child("event");
        yield Map.of(
            "cancelled",
            client.cancelDelayed(topic, event.text("source"), event.text("id")).join());
      }
      case "list_delayed" -> {
        var page = client.listDelayed(topic, command.text("page_token")).join();
        List<String> ids = page.getEventsList().stream().map(event -> event.getId()).toList();
        yield Map.of("ids", ids, "next_page_token", page.getNextPageToken());
      }
      case "describe_group" ->
          Map.of(
              "ack_deadline_ms",
              client
                  .topics()
                  .describeGroup(topic, command.text("group"))
                  .getGroup()
                  .getAckDeadlineMs());
      case "describe_job" -> Codec.job(job(client, command).describe().join());
      case "wait_job" -> Codec.job(job(client, command).await(command.millis("wait_ms")).join());
      case "cancel_job" -> Codec.job(job(client, command).cancel().join());
      case "request" ->
          Map.of(
              "event",
              Codec.event(client.request(topic, Codec.event(command.child("event"))).join(), OK));
      case "kv_get" ->
          keyValue(client, command)
              .get(command.bytes("key"))
              .join()
              .map(Driver::entry)
              .orElse(Map.of("found", false));
      case "kv_put" -> Map.of("offset", put(keyValue(client, command), command).join());
      case "kv_delete" ->
          Map.of("offset", client.keyValue(topic).delete(command.bytes("key")).join());
      case "lock" -> Map.of("outcome", lock(client.keyValue(topic), command));
      case "submit_call", "get_call", "wait_call", "cancel_call" ->
          Codec.call(queuedCall(client.calls(), command).join());
      case "call" -> {
        EchoService service = new EchoService(command.text("service"));
        yield Map.of("data", Json.base64(service.call(client.channel(), command)));
      }
      default -> throw new IllegalArgumentException("unknown op " + command.text("op"));
    };
  }

  private static JobHandle job(WeftClient client, Json command) {
    String topic = command.text("topic");
    String group = command.text("group");
    if (command.has("event")) {
      Json event = command.child("event");
      return client.jobWithId(topic, group, event.text("source"), event.text("id"));
    }
    OptionalLong offset = optional(command, "offset");
    OptionalLong ticket = optional(command, "ticket");
    int partition = command.integer("partition");
    return client.job(
        topic,
        group,
        new PublishReceipt(partition, offset, ticket, AckLevel.COMMITTED, false, List.of()));
  }

  private static OptionalLong optional(Json command, String name) {
    return command.has(name) ? OptionalLong.of(command.number(name)) : OptionalLong.empty();
  }

  private CompletableFuture<Void> stopSignal(long id) {
    return stopSignals.computeIfAbsent(id, _ -> new CompletableFuture<>());
  }

  private CompletableFuture<Consumer<Boolean>> pauser(long id) {
    return pausers.computeIfAbsent(id, _ -> new CompletableFuture<>());
  }

  private void allowPause(Json command, Runnable pause, Runnable resume) {
    pauser(command.number("id")).complete(pauses -> (pauses ? pause : resume).run());
  }

  private static KeyValueStore keyValue(WeftClient client, Json command) {
    KeyValueStore store = client.keyValue(command.text("topic"));
    if (command.has("ttl_ms")) {
      store = store.withTimeToLive(command.millis("ttl_ms"));
    }
    return command.has("timeout_ms") ? store.withTimeout(command.millis("timeout_ms")) : store;
  }

  private static String name(ConnectionState state) {
    return state.name().toLowerCase(Locale.ROOT);
  }

  private void connect(Json command) {
    ClientBuilder builder =
        WeftClient.builder()
            .servers(command.texts("servers"))
            .seedsOnly(command.flag("seeds_only"))
            .ignoreRedirects(command.flag("ignore_redirects"))
            .zone(command.text("zone"))
            .namespace(command.text("namespace"));
    if (command.has("token")) {
      builder.token(command.text("token"));
    }
    if (command.has("token_file")) {
      builder.tokenFile(Path.of(command.text("token_file")));
    }
    if (command.has("tls_ca")) {
      builder.tlsCa(Path.of(command.text("tls_ca")));
    }
    if (command.has("tls_cert")) {
      builder.tlsIdentity(Path.of(command.text("tls_cert")), Path.of(command.text("tls_key")));
    }
    List<String> changes = new CopyOnWriteArrayList<>();
    CompletableFuture<Void> closeReport = new CompletableFuture<>();
    builder.onStateChange((state, _) -> {
      changes.add(name(state));
      if (state == ConnectionState.CLOSED) {
        closeReport.complete(null);
      }
    });

    String name = command.text("client");
    clients.put(name, builder.connect());
    stateChanges.put(name, changes);
    closeReports.put(name, closeReport);
    compressing.compute(name, (_, _) -> command.flag("compression") ? new HashMap<>() : null);
  }

  private static void configure(Json command, CreateTopicRequest.Builder request) {
    request
        .setPartitions(command.integer("partitions"))
        .setEventBytesMax(command.integer("event_bytes_max"));
    if (command.integer("dedup_window_ms") != 0) {
      request.setDedupWindowMs(command.integer("dedup_window_ms"));
    }
    if (command.flag("compacted")) {
      request.getRetentionBuilder().setCompacted(true);
    }
    if (command.text("partitioner").equals("weft")) {
      request.setPartitioner(Partitioner.PARTITIONER_WEFT);
    }
  }

  private static void configure(Json command, GroupSettings.Builder settings) {
    if (command.has("ack_deadline_ms")) {
      settings.setAckDeadlineMs(command.integer("ack_deadline_ms"));
    }
    if (command.has("keep_results_ms")) {
      settings.setKeepResultsMs(command.integer("keep_results_ms"));
    }
    if (command.has("max_deliveries")) {
      settings.setMaxDeliveries(command.integer("max_deliveries"));
    }
  }

  private CompletableFuture<Map<String, Object>> publish(Json command) {
    List<CompletableFuture<Map<String, Object>>> results =
        command.children("events").stream()
            .map(event -> publish(command, Codec.event(event)).handle(Codec::result))
            .toList();
    return CompletableFuture.allOf(results.toArray(CompletableFuture<?>[]::new))
        .thenApply(_ -> Map.of("results", results.stream().map(CompletableFuture::join).toList()));
  }

  private CompletableFuture<PublishReceipt> publish(Json command, WeftEvent event) {
    WeftClient client = clients.get(command.text("client"));
    String topic = command.text("topic");
    AckLevel ack = command.text("ack").equals("handled") ? AckLevel.HANDLED : AckLevel.COMMITTED;
    Duration timeout = command.has("timeout_ms") ? command.millis("timeout_ms") : null;
    Map<String, WeftProducer> producers = compressing.get(command.text("client"));
    if (producers == null && timeout == null) {
      return client.publish(topic, event, ack);
    }
    if (producers == null) {
      return client.publishWithin(topic, event, ack, timeout);
    }
    WeftProducer producer =
        producers.computeIfAbsent(
            topic + " " + ack,
            _ -> client.producer(topic).ack(ack).compression(PublishCompression.GZIP).build());
    return timeout == null ? producer.publish(event) : producer.publishWithin(event, timeout);
  }

  private static void sendUnread(WeftProducer producer, Json command) {
    command.children("events").forEach(event -> producer.publish(Codec.event(event)));
    if (command.text("mode").equals("flush")) {
      producer.flush().join();
    } else {
      producer.close();
    }
  }

  private void consume(WeftClient client, Json command) {
    ConsumerBuilder builder =
        client
            .consumer(command.texts("topics"), command.text("group"))
            .concurrency(Math.max(1, command.integer("concurrency")));
    if (command.has("handler_timeout_ms")) {
      builder.handlerTimeout(command.millis("handler_timeout_ms"));
    }
    if (command.flag("prioritize")) {
      builder.prioritize();
    }
    if (command.flag("update_group")) {
      builder.filter(command.text("filter")).updateGroup();
    }
    if (command.text("mode").equals("iterator")) {
      EventStream<ReceivedEvent> deliveries = builder.open();
      allowPause(command, deliveries::pause, deliveries::resume);
      read(
          command,
          deliveries,
          delivery -> {
            emitStarted(command, delivery);
            if (mustFail(delivery)) {
              deliveries.close();
              return;
            }
            delivery.ack();
            emit(command, "finished", position(delivery));
          });
      return;
    }
    try (GroupConsumer consumer = start(client, command, builder)) {
      allowPause(command, consumer::pause, consumer::resume);
      stopSignal(command.number("id")).thenRunAsync(consumer::close, threads);
      consumer.await();
    }
  }

  private static GroupConsumer start(WeftClient client, Json command, ConsumerBuilder builder) {
    return switch (command.text("mode")) {
      case "batch" ->
          builder
              .batch(
                  command.has("max_events") ? command.integer("max_events") : 100,
                  command.has("max_wait_ms")
                      ? command.millis("max_wait_ms")
                      : Duration.ofMillis(100))
              .startBatch(batch -> {
                emit(command, "batch", batch.stream().map(Driver::started).toList());
                batch.forEach(Driver::failIfRequested);
              });
      case "typed" ->
          builder.startTyped(Codec.JSON, (delivery, value) -> printValue(command, delivery, value));
      case "deletions" ->
          builder.startTyped(
              Codec.JSON,
              (delivery, value) -> printValue(command, delivery, value),
              delivery -> emit(command, "deleted", started(delivery)));
      default -> builder.start(delivery -> handle(client, command, delivery));
    };
  }

  private static void printValue(Json command, ReceivedEvent delivery, Object value) {
    String contentType = delivery.event().contentType();
    print(Map.of("id", command.number("id"), "value", value, "content_type", contentType));
  }

  private static boolean mustFail(ReceivedEvent delivery) {
    String failing = delivery.event().headers().getOrDefault("fail-attempts", "0");
    return delivery.attempt() <= Integer.parseInt(failing);
  }

  private static void failIfRequested(ReceivedEvent delivery) {
    if (mustFail(delivery)) {
      throw new IllegalStateException("attempt " + delivery.attempt() + " fails as requested");
    }
  }

  private static void handle(WeftClient client, Json command, ReceivedEvent delivery)
      throws InterruptedException {
    emitStarted(command, delivery);
    Map<String, String> headers = delivery.event().headers();
    if (headers.containsKey("sleep-ms") && delivery.attempt() == 1) {
      try {
        Thread.sleep(Long.parseLong(headers.get("sleep-ms")));
      } catch (InterruptedException cancelled) {
        emit(command, "cancelled", position(delivery));
        throw cancelled;
      }
    }
    failIfRequested(delivery);
    if (headers.containsKey("postpone-ms")) {
      delivery.postpone(Duration.ofMillis(Long.parseLong(headers.get("postpone-ms"))));
    }
    if (headers.containsKey("weft-reply-to")) {
      client.reply(delivery.event(), WeftEvent.of("", delivery.event().data())).join();
    }
    if (headers.containsKey("output-topic")) {
      WeftEvent copy =
          WeftEvent.builder()
              .key(delivery.event().keyBytes())
              .data(delivery.event().data())
              .build();
      OutputEvent output = OutputEvent.of(headers.get("output-topic"), copy);
      delivery.ackAndPublish(output);
      if (headers.containsKey("ack-again")) {
        emit(command, "acked_again", outcomeOf(() -> delivery.ackAndPublish(output)));
      }
    }
    emit(command, "finished", position(delivery));
    if (headers.containsKey("result")) {
      delivery.ack(headers.get("result").getBytes(StandardCharsets.UTF_8));
    }
    if (headers.containsKey("result-bytes")) {
      delivery.ack(new byte[Integer.parseInt(headers.get("result-bytes"))]);
    }
  }

  private static Map<String, Object> outcomeOf(Runnable action) {
    try {
      action.run();
      return OK;
    } catch (WeftException error) {
      return Map.of("error", Codec.error(error));
    }
  }

  private static void emitStarted(Json command, ReceivedEvent delivery) {
    emit(command, "started", started(delivery));
  }

  private static Map<String, Object> started(ReceivedEvent delivery) {
    Map<String, Object> event = Codec.event(delivery.event(), position(delivery));
    event.put("attempt", delivery.attempt());
    return event;
  }

  private static Map<String, Object> position(ReceivedEvent delivery) {
    return Codec.position(delivery.topic(), delivery.partition(), delivery.offset());
  }

  private <T> void read(Json command, EventStream<T> stream, Consumer<T> action) {
    try (stream) {
      stopSignal(command.number("id")).thenRunAsync(stream::close, threads);
      stream.forEach(action);
    }
  }

  private void observe(WeftClient client, Json command) {
    ObserverBuilder builder = client.observer(command.text("topic"));
    if (command.text("start").equals("earliest")) {
      builder.fromEarliest();
    }
    if (command.flag("until_end")) {
      builder.untilEnd();
    }
    read(
        command,
        builder.open(),
        stored -> {
          Map<String, Object> position =
              Codec.position(stored.topic(), stored.partition(), stored.offset());
          emit(command, "event", Codec.event(stored.event(), position));
        });
  }

  private static CompletableFuture<Long> put(KeyValueStore store, Json command) {
    byte[] key = command.bytes("key");
    byte[] data = command.bytes("data");
    if (command.has("if_offset")) {
      return store.compareAndSet(key, command.number("if_offset"), data);
    }
    return command.flag("if_absent") ? store.create(key, data) : store.put(key, data);
  }

  private void watch(KeyValueStore store, Json command) {
    EventStream<ObservedEvent> changes =
        command.has("key") ? store.watch(command.bytes("key")) : store.watch();
    read(command, changes, change -> emit(command, "change", entry(change)));
  }

  private static Map<String, Object> entry(ObservedEvent stored) {
    return Map.of(
        "found", true,
        "key", Json.base64(stored.event().keyBytes()),
        "data", Json.base64(stored.event().data()),
        "offset", stored.offset(),
        "deleted", stored.isDeleted());
  }

  private String lock(KeyValueStore store, Json command) {
    LockBuilder builder = store.lock(command.bytes("key")).timeToLive(command.millis("ttl_ms"));
    Optional<KeyLock> acquired =
        command.flag("try")
            ? builder.tryAcquire()
            : Optional.of(
                command.has("timeout_ms")
                    ? builder.acquireWithin(command.millis("timeout_ms"))
                    : builder.acquire());
    if (acquired.isEmpty()) {
      return "busy";
    }
    try (KeyLock lock = acquired.get()) {
      emit(command, "locked", Map.of("token", lock.token()));
      CompletableFuture.anyOf(stopSignal(command.number("id")), lock.lost()).join();
      return lock.isHeld() ? "released" : "lost";
    }
  }

  private static CompletableFuture<QueuedCall> queuedCall(CallQueue calls, Json command) {
    String id = command.text("call_id");
    return switch (command.text("op")) {
      case "get_call" -> calls.get(id);
      case "wait_call" -> calls.await(id, command.millis("wait_ms"));
      case "cancel_call" -> calls.cancel(id);
      default ->
          calls.submit(
              command.text("service"),
              "Echo",
              command.bytes("data"),
              call -> call.setIdempotencyKey(command.text("idempotency_key")));
    };
  }

  private void serve(WeftClient client, Json command) {
    EpochFence fence = new EpochFence();
    Server server = new EchoService(command.text("service")).serve(fence);
    Consumer<SlotChange> listener =
        change -> {
          fence.apply(change);
          emit(
              command,
              "slots",
              Map.of("gained", slots(change.gained()), "lost", slots(change.lost())));
        };
    ServiceRegistration registration =
        client
            .instance(
                command.text("service"),
                command.has("address") ? command.text("address") : "127.0.0.1:" + server.getPort())
            .lease(command.has("ttl_ms") ? command.millis("ttl_ms") : Duration.ofSeconds(10))
            .onSlotChange(listener)
            .register();
    emit(command, "registered", true);
    stopSignal(command.number("id")).join();
    // A paused node never closes its connection, so the drain then takes the whole timeout.
    registration.drain(server, Duration.ofSeconds(1));
  }

  private static List<Integer> slots(List<SlotEpoch> slots) {
    return slots.stream().map(SlotEpoch::getSlot).toList();
  }
}
