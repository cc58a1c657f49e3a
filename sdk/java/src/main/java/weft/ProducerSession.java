package weft;

import java.lang.System.Logger.Level;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Future;
import weft.PartitionQueue.Batch;
import weft.WeftException.Code;
import weft.v1.Event;
import weft.v1.EventsGrpc;
import weft.v1.OpenProducerRequest;
import weft.v1.OpenProducerResponse;
import weft.v1.Partitioner;
import weft.v1.PublishAnswer;
import weft.v1.PublishBatches;
import weft.v1.PublishOpen;
import weft.v1.PublishStreamRequest;
import weft.v1.PublishStreamResponse;
import weft.v1.Topic;

/**
 * One producer ID and epoch, with its stream and partitions, for one or more producers. Confined to
 * the event loop.
 */
final class ProducerSession
    extends ReconnectingStream<PublishStreamRequest, PublishStreamResponse> {
  private static final int FRAME_BYTES = 4 << 20;
  private static final int FRAME_BATCHES_MAX = 1024;
  private static final int LAST_ANSWERS_MS = 2000;
  private static final long CLOCK_ORIGIN_NANOS = System.nanoTime();

  private final ProducerSettings settings;
  private final Map<ProducerSettings, ProducerSession> sharedSessions;
  private final Set<WeftProducer> producers = new LinkedHashSet<>();
  private final long startedMs = nowMs();

  /** Events that were submitted before the topic's settings arrived. */
  private final List<PendingEvent> unassigned = new ArrayList<>();

  private final List<PartitionQueue> partitions = new ArrayList<>();
  private final Map<Long, Batch> inFlight = new HashMap<>();
  private OpenProducerResponse identity;
  private Topic topic;
  private boolean isOpen;
  private long nextRequestId = 1;
  private int nextKeylessPartition;
  private Future<?> timeoutCheck;
  private Future<?> wakeTimer;
  private long wakeAtMs = Long.MAX_VALUE;
  private WeftException lastError;
  private WeftException endError;

  private ProducerSession(WeftClient client, ProducerSettings settings) {
    super(
        client.connections, EventsGrpc.getPublishStreamMethod(), StreamMonitor.PUBLISH_KEEP_ALIVE);
    this.settings = settings;
    sharedSessions = client.sharedSessions;
  }

  /** Adds a producer to the client's session with the same settings, or to a new one. */
  static ProducerSession join(WeftClient client, ProducerSettings settings, WeftProducer producer) {
    ProducerSettings key = settings.sharingKey();
    ProducerSession session = client.sharedSessions.get(key);
    if (session != null) {
      session.producers.add(producer);
      return session;
    }
    session = new ProducerSession(client, settings);
    if (key != null) {
      client.sharedSessions.put(key, session);
    }
    session.producers.add(producer);
    session.begin();
    return session;
  }

  /** Fails the events of a closed producer. The last producer also ends the session. */
  void leave(WeftProducer producer, WeftException error) {
    if (producers.size() == 1) {
      fail(error);
      return;
    }
    producers.remove(producer);
    List<PendingEvent> failed = new ArrayList<>(unassigned);
    failed.removeIf(pending -> pending.producer != producer);
    unassigned.removeIf(pending -> pending.producer == producer);
    WeftException unsent = PartitionQueue.certain(error);
    failed.forEach(pending -> pending.error = unsent);
    partitions.forEach(partition -> partition.withdraw(producer, error, failed));
    resolve(failed);
    producer.onSessionEnded(error);
  }

  /** Passes events that have their results to their producers. */
  private static void resolve(List<PendingEvent> events) {
    Map<WeftProducer, List<PendingEvent>> byProducer = new LinkedHashMap<>();
    for (PendingEvent pending : events) {
      if (pending.producer != null) {
        byProducer.computeIfAbsent(pending.producer, _ -> new ArrayList<>()).add(pending);
      }
    }
    byProducer.forEach(WeftProducer::complete);
  }

  private void begin() {
    timeoutCheck = loop.every(Math.min(1000, settings.timeoutMs() / 4 + 1), this::checkTimeout);
    OpenProducerRequest request = OpenProducerRequest.newBuilder().setName(settings.name()).build();
    UnaryCall.idempotent(
            connections, EventsGrpc.getOpenProducerMethod(), request, settings.timeoutMs())
        .start()
        .whenComplete((response, error) -> {
          if (error instanceof WeftException failure) {
            fail(failure);
          } else {
            identity = response;
            start();
          }
        });
  }

  /** Returns false once the session only waits for its last answers. */
  boolean acceptsEvents() {
    return endError == null;
  }

  void submit(List<PendingEvent> events) {
    if (topic == null) {
      unassigned.addAll(events);
      return;
    }
    long nowMs = nowMs();
    List<PendingEvent> rejected = new ArrayList<>();
    for (PendingEvent pending : events) {
      if (pending.bytes > topic.getEventBytesMax()) {
        pending.error =
            Errors.tooLarge("event", pending.bytes, "event_bytes_max", topic.getEventBytesMax());
        rejected.add(pending);
      } else {
        partitions.get(partitionOf(pending.event)).add(pending, nowMs);
      }
    }
    resolve(rejected);
    sendReady();
  }

  private int partitionOf(Event event) {
    byte[] key = event.getKey().toByteArray();
    if (key.length == 0 && topic.getDedupWindowMs() != 0 && !event.getId().isEmpty()) {
      key = (event.getSource() + '\0' + event.getId()).getBytes(StandardCharsets.UTF_8);
    }
    if (key.length == 0) {
      nextKeylessPartition = (nextKeylessPartition + 1) % partitions.size();
      return nextKeylessPartition;
    }
    return Partitioning.partition(topic.getPartitioner(), key, partitions.size());
  }

  private void sendReady() {
    if (!isOpen || endError != null) {
      return;
    }
    long nowMs = nowMs();
    long nextWakeMs = Long.MAX_VALUE;
    List<Batch> ready = new ArrayList<>();
    for (PartitionQueue partition : partitions) {
      partition.takeReady(nowMs, topic.getDedupWindowMs() != 0 && !identity.getBatchesIds(), ready);
      nextWakeMs = Math.min(nextWakeMs, partition.wakeAtMs());
    }
    sendFrames(ready);

    if (nextWakeMs < wakeAtMs) {
      EventLoop.cancel(wakeTimer);
      wakeAtMs = nextWakeMs;
      wakeTimer = loop.after(nextWakeMs - nowMs, this::wake);
    }
  }

  private void wake() {
    wakeAtMs = Long.MAX_VALUE;
    sendReady();
  }

  private void sendFrames(List<Batch> ready) {
    int next = 0;
    while (next < ready.size()) {
      PublishBatches.Builder frame = PublishBatches.newBuilder();
      long frameBytes = 0;
      do {
        Batch batch = ready.get(next++);
        inFlight.put(nextRequestId, batch);
        frame.addBatches(batch.toProto(nextRequestId++));
        frameBytes += batch.bytes;
      } while (next < ready.size()
          && frameBytes + ready.get(next).bytes <= FRAME_BYTES
          && frame.getBatchesCount() < FRAME_BATCHES_MAX);
      send(PublishStreamRequest.newBuilder().setBatches(frame).build());
    }
  }

  @Override
  boolean wantsCompression() {
    return settings.compression() == PublishCompression.GZIP;
  }

  @Override
  PublishStreamRequest openRequest() {
    PublishOpen.Builder open =
        settings.open().toBuilder()
            .setWatchSettings(true)
            .setHeartbeatMs(StreamMonitor.HEARTBEAT_MS)
            .setFollowsPartitions(true)
            .setKnownPartitions(partitions.size())
            .setProducerId(identity.getProducerId())
            .setProducerEpoch(identity.getProducerEpoch())
            .setTopicId(topic == null ? 0 : topic.getId());
    return PublishStreamRequest.newBuilder().setOpen(open).build();
  }

  @Override
  void onResponse(PublishStreamResponse response) {
    if (response.hasOpened()) {
      onOpened(response.getOpened().getTopic());
    }
    long nowMs = nowMs();
    List<PendingEvent> resolved = new ArrayList<>();
    WeftException reopenCause = null;
    for (PublishAnswer answer : response.getAnswersList()) {
      Batch batch = inFlight.remove(answer.getRequestId());
      if (batch != null && answer.hasReceipt()) {
        batch.queue().onReceipt(batch, answer, nowMs);
        resolved.addAll(batch.events);
        settings.metrics().recordSend(batch.firstSentNanos, null);
      } else if (batch != null) {
        WeftException error = classify(Errors.fromProto(answer.getError()));
        if (error.code() == Code.NOT_READY || error.isStaleToken()) {
          reopenCause = error;
        }
        onBatchError(batch, error, nowMs);
      }
    }
    resolve(resolved);

    if (endError != null && inFlight.isEmpty()) {
      fail(endError);
    } else if (endError == null && reopenCause != null) {
      restart(reopenCause);
    } else {
      sendReady();
    }
  }

  private void onBatchError(Batch batch, WeftException error, long nowMs) {
    if (!batch.queue().onError(batch, error, nowMs)) {
      end(error);
    } else if (error.code() != Code.SEQUENCE_GAP) {
      lastError = error;
    }
  }

  private void onOpened(Topic opened) {
    if (opened.getPartitioner() == Partitioner.UNRECOGNIZED) {
      end(Errors.permanent(Code.FEATURE_LEVEL, "the topic's partitioner needs a newer SDK"));
      return;
    }
    markHealthy();
    isOpen = true;
    topic = opened;
    // If the topic has gained partitions, the events that are already queued keep theirs.
    while (partitions.size() < topic.getPartitions()) {
      partitions.add(new PartitionQueue(partitions.size(), settings.lingerMs()));
    }
    List<PendingEvent> waiting = List.copyOf(unassigned);
    unassigned.clear();
    submit(waiting);
  }

  @Override
  boolean onLost(WeftException error) {
    isOpen = false;
    inFlight.clear();
    partitions.forEach(PartitionQueue::onStreamLost);
    return endError == null && error.isRetryable();
  }

  private void checkTimeout() {
    long nowMs = nowMs();
    long stalledMs = topic == null ? nowMs - startedMs : 0;
    for (PartitionQueue partition : partitions) {
      stalledMs = Math.max(stalledMs, partition.stalledMs(nowMs));
    }
    if (stalledMs >= settings.timeoutMs()) {
      end(isOpen && lastError != null ? lastError : problem());
    }
  }

  /** Stops sending, and fails the session when the answers in flight have arrived or are late. */
  private void end(WeftException error) {
    if (endError == null) {
      endError = error;
      loop.after(inFlight.isEmpty() ? 0 : LAST_ANSWERS_MS, () -> fail(error));
    }
  }

  @Override
  void onFailed(WeftException error) {
    endError = endError == null ? error : endError;
    EventLoop.cancel(timeoutCheck);
    EventLoop.cancel(wakeTimer);
    WeftException unsent = PartitionQueue.certain(endError);
    unassigned.forEach(pending -> pending.error = unsent);
    List<PendingEvent> failed = new ArrayList<>(unassigned);
    unassigned.clear();
    inFlight.clear();
    partitions.forEach(partition -> failed.addAll(partition.abort(endError, settings.metrics())));
    resolve(failed);
    if (endError.code() != Code.CLOSED) {
      String name = settings.open().getTopic();
      EventLoop.LOG.log(
          Level.WARNING, "publishing to " + name + " failed: " + endError.getMessage());
    }
    sharedSessions.remove(settings.sharingKey(), this);
    producers.forEach(producer -> producer.onSessionEnded(endError));
  }

  private static long nowMs() {
    return (System.nanoTime() - CLOCK_ORIGIN_NANOS) / 1_000_000;
  }
}
