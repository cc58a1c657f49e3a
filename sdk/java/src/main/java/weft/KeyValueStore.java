package weft;

import com.google.protobuf.ByteString;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import weft.v1.Condition;
import weft.v1.EventsGrpc;
import weft.v1.GetKeyRequest;
import weft.v1.GetKeyResponse;
import weft.v1.StartAt;
import weft.v1.StoredEvent;
import weft.v1.SubscribeOpen;
import weft.v1.Watch;

/**
 * A compacted topic as a key-value store. Created by {@link WeftClient#keyValue}.
 *
 * <p>The offset of a key's latest event is its version, and each write returns the new one. Writes
 * are applied once, even across a failover. Text keys are encoded as UTF-8.
 *
 * <pre>{@code
 * KeyValueStore flags = client.keyValue("flags");
 * long version = flags.put("checkout", "off".getBytes(UTF_8)).join();
 * flags.compareAndSet("checkout", version, "on".getBytes(UTF_8)).join();
 * }</pre>
 */
public final class KeyValueStore {
  private final WeftClient client;
  private final String topic;

  /** Null for the defaults: the request timeout for reads, and the delivery timeout for writes. */
  private final Duration timeout;

  /** Null if values do not expire. */
  private final Duration timeToLive;

  KeyValueStore(WeftClient client, String topic, Duration timeout, Duration timeToLive) {
    this.client = client;
    this.topic = topic;
    this.timeout = timeout;
    this.timeToLive = timeToLive;
  }

  /**
   * Returns a copy whose reads and writes have a timeout. A write that exceeds it fails with {@code
   * DEADLINE}, and may still be applied.
   */
  public KeyValueStore withTimeout(Duration timeout) {
    Duration checked = Duration.ofMillis(Errors.timeoutMs(timeout));
    return new KeyValueStore(client, topic, checked, timeToLive);
  }

  /**
   * Returns a copy whose values are deleted after a time, rounded up to seconds, unless their key
   * is written again.
   */
  public KeyValueStore withTimeToLive(Duration timeToLive) {
    Duration rounded = roundUp(timeToLive);
    Errors.inRange("timeToLive in seconds", rounded.toSeconds(), 1, Integer.MAX_VALUE);
    return new KeyValueStore(client, topic, timeout, rounded);
  }

  /** Returns the latest event of a key, unless it is absent or deleted. Reads are linearizable. */
  public CompletableFuture<Optional<ObservedEvent>> get(String key) {
    return get(utf8(key));
  }

  /** Like {@link #get(String)}, with a binary key. */
  public CompletableFuture<Optional<ObservedEvent>> get(byte[] key) {
    return client.connections.loop.expose(lookUp(key, 0).thenApply(this::latest));
  }

  /** Sets a key's value. */
  public CompletableFuture<Long> put(String key, byte[] value) {
    return put(utf8(key), value);
  }

  /** Like {@link #put(String, byte[])}, with a binary key. */
  public CompletableFuture<Long> put(byte[] key, byte[] value) {
    return write(entry(key, value), null);
  }

  /** Sets a key's value if it has none, and otherwise fails with {@code CONDITION_FAILED}. */
  public CompletableFuture<Long> create(String key, byte[] value) {
    return create(utf8(key), value);
  }

  /** Like {@link #create(String, byte[])}, with a binary key. */
  public CompletableFuture<Long> create(byte[] key, byte[] value) {
    Condition absent = Condition.newBuilder().setAbsent(true).build();
    return write(entry(key, value), absent);
  }

  /** Sets a key's value if it is at this offset, and else fails with {@code CONDITION_FAILED}. */
  public CompletableFuture<Long> compareAndSet(String key, long offset, byte[] value) {
    return compareAndSet(utf8(key), offset, value);
  }

  /** Like {@link #compareAndSet(String, long, byte[])}, with a binary key. */
  public CompletableFuture<Long> compareAndSet(byte[] key, long offset, byte[] value) {
    Condition unchanged = Condition.newBuilder().setOffset(offset).build();
    return write(entry(key, value), unchanged);
  }

  /** Deletes a key by publishing a tombstone. */
  public CompletableFuture<Long> delete(String key) {
    return delete(utf8(key));
  }

  /** Like {@link #delete(String)}, with a binary key. */
  public CompletableFuture<Long> delete(byte[] key) {
    return write(WeftEvent.builder().key(key).type(WeftEvent.TOMBSTONE_TYPE), null);
  }

  /**
   * Streams all retained changes of all keys, and then new ones. A watch that has fallen so far
   * behind that it would miss a deletion fails with {@code OFFSET_TRIMMED}: discard what it has
   * yielded, and watch again.
   */
  public EventStream<ObservedEvent> watch() {
    SubscribeOpen.Builder open = watchRequest().setStart(StartAt.START_AT_EARLIEST);
    return ObserverStream.open(client, open, readTimeoutMs(), List.of(), _ -> true);
  }

  /** Streams a key's value, if any, and then each change. See {@link ObservedEvent#isDeleted}. */
  public EventStream<ObservedEvent> watch(String key) {
    return watch(utf8(key));
  }

  /** Like {@link #watch(String)}, with a binary key. */
  public EventStream<ObservedEvent> watch(byte[] key) {
    ByteString watched = ByteString.copyFrom(key);
    GetKeyResponse current = EventLoop.await(lookUp(key, 0));
    SubscribeOpen.Builder open =
        watchRequest()
            .setWatch(Watch.newBuilder().setKey(watched))
            .setTopicId(current.getTopicId())
            .setStart(StartAt.START_AT_OFFSET)
            .putOffsets(current.getPartition(), current.getEndOffset())
            .putAllOffsets(current.getEndOffsetsMap());
    List<StoredEvent> first = current.hasLatest() ? List.of(current.getLatest()) : List.of();
    return ObserverStream.open(
        client, open, readTimeoutMs(), first, event -> event.getKey().equals(watched));
  }

  /** Returns a builder that locks a key. */
  public LockBuilder lock(String key) {
    return lock(utf8(key));
  }

  /** Like {@link #lock(String)}, with a binary key. */
  public LockBuilder lock(byte[] key) {
    KeyLock.Store store =
        new KeyLock.Store() {
          @Override
          public CompletableFuture<GetKeyResponse> lookUp(byte[] key, int waitMs) {
            return KeyValueStore.this.lookUp(key, waitMs);
          }

          @Override
          public CompletableFuture<Long> write(
              WeftEvent.Builder event, Condition condition, Duration timeout) {
            return withTimeout(timeout).write(event, condition);
          }
        };
    return new LockBuilder(client, store, key);
  }

  static Duration roundUp(Duration duration) {
    return Duration.ofSeconds(duration.getSeconds() + (duration.getNano() > 0 ? 1 : 0));
  }

  private SubscribeOpen.Builder watchRequest() {
    return SubscribeOpen.newBuilder().setTopic(topic).setWatch(Watch.getDefaultInstance());
  }

  private WeftEvent.Builder entry(byte[] key, byte[] value) {
    WeftEvent.Builder event = WeftEvent.builder().key(key).data(value);
    return timeToLive == null ? event : event.timeToLive(timeToLive);
  }

  private CompletableFuture<GetKeyResponse> lookUp(byte[] key, int waitMs) {
    GetKeyRequest request =
        GetKeyRequest.newBuilder()
            .setTopic(topic)
            .setNamespace(client.namespace())
            .setKey(ByteString.copyFrom(key))
            .setWaitAbsentMs(waitMs)
            .build();
    return UnaryCall.idempotent(
            client.connections, EventsGrpc.getGetKeyMethod(), request, readTimeoutMs())
        .start();
  }

  private int readTimeoutMs() {
    return timeout == null ? client.requestTimeoutMs() : Errors.timeoutMs(timeout);
  }

  private Optional<ObservedEvent> latest(GetKeyResponse response) {
    return response.hasLatest()
        ? Optional.of(ObservedEvent.fromProto(topic, response.getLatest()))
        : Optional.empty();
  }

  private CompletableFuture<Long> write(WeftEvent.Builder event, Condition condition) {
    return client
        .publish(topic, event.build(), AckLevel.COMMITTED, condition, timeout)
        .thenApply(receipt -> receipt.offset().orElseThrow());
  }

  private static byte[] utf8(String key) {
    return key.getBytes(StandardCharsets.UTF_8);
  }
}
