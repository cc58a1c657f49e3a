package weft;

import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import weft.DeliveryTable.Demand;
import weft.DeliveryTable.Outcome;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.AckAnswer;
import weft.v1.AckFrame;
import weft.v1.AckPublishFrame;
import weft.v1.AckRefusal;
import weft.v1.Claims;
import weft.v1.Delivery;
import weft.v1.EpochFrame;
import weft.v1.Event;
import weft.v1.EventsGrpc;
import weft.v1.ExtendFrame;
import weft.v1.NackFrame;
import weft.v1.SubscribeOpen;
import weft.v1.SubscribeOpened;
import weft.v1.SubscribeRequest;
import weft.v1.SubscribeResponse;

/** A consumer's subscription to one topic. Confined to the event loop. */
final class GroupStream extends ReconnectingStream<SubscribeRequest, SubscribeResponse> {
  private static final int ACK_RETRIES_MAX = 10;
  private static final NackFrame RELEASE = NackFrame.newBuilder().setRelease(true).build();
  private static final NackFrame CLOSED =
      ReceivedEvent.nackFrame("the consumer closed before the delivery was settled").build();

  /** How long a node keeps the deliveries of a consumer that has no stream. */
  private static final int CLAIM_TIMEOUT_MS = 10_000;

  private static final int CLAIMS_MAX = 20_000;

  private record PendingNack(ReceivedEvent delivery, NackFrame nack) {}

  private record PendingAck(List<ReceivedEvent> deliveries, ByteString result, int retries) {}

  final DeliveryTable table;
  final Metrics metrics;
  final CompletableFuture<Void> opened = new CompletableFuture<>();

  /** Completes when the stream has ended permanently, normally only after {@link #leave()}. */
  final CompletableFuture<Void> ended = new CompletableFuture<>();

  /** The delivery limit of the group, or 0. Any thread may read it. */
  volatile int maxDeliveries;

  volatile boolean keepsResults;

  boolean isGroupPaused;

  /** The number of held deliveries that the application has. The table's lock guards it. */
  int taken;

  private final long consumerId = ThreadLocalRandom.current().nextLong() | 1;
  private final List<PendingNack> unsentNacks = new ArrayList<>();

  /** The partitions whose claims the current stream has not answered yet. */
  private final Set<Integer> claimedPartitions = new HashSet<>();

  private final SubscribeOpen open;
  private final Map<Long, PendingAck> unconfirmed = new LinkedHashMap<>();
  private final OutputAcks outputAcks = new OutputAcks(this::confirm, this::nackRejected);
  private long nextRequestId = 1;
  private int topicId;
  private int groupId;
  private boolean isWritable;
  private boolean isLeaving;
  private Future<?> extendTimer;
  private int streams;
  private int window;
  private Future<?> abandonTimer;
  private Future<?> adjustTimer;
  private long adjustNanos;

  /** Set while a rejection holds back the acks with outputs. */
  private Future<?> outputRetryTimer;

  GroupStream(ConnectionManager connections, DeliveryTable table, SubscribeOpen open) {
    super(connections, EventsGrpc.getSubscribeMethod(), StreamMonitor.SUBSCRIBE_KEEP_ALIVE);
    this.table = table;
    this.open = open.toBuilder().setHeartbeatMs(StreamMonitor.HEARTBEAT_MS).build();
    metrics = Metrics.forTopic(open.getTopic(), open.getGroup());
  }

  String topic() {
    return open.getTopic();
  }

  @Override
  SubscribeRequest openRequest() {
    window = table.window(this, System.nanoTime());
    SubscribeOpen.Builder frame =
        open.toBuilder().setTopicId(topicId).setWindow(window).setClaims(claims());
    return SubscribeRequest.newBuilder().setOpen(frame).build();
  }

  /** Lists the deliveries of lost streams that are running, or whose outcome may be lost. */
  private Claims claims() {
    List<ReceivedEvent> claimed = table.claimable(this);
    claimed.addAll(outputAcks.queuedDeliveries());
    unconfirmed.values().forEach(ack -> claimed.addAll(ack.deliveries()));
    unsentNacks.forEach(nack -> claimed.add(nack.delivery()));
    claimed.forEach(delivery -> claimedPartitions.add(delivery.partition()));
    return Claims.newBuilder()
        .setConsumerId(consumerId)
        .setStream(++streams)
        .addAllRanges(OffsetRanges.of(claimed.subList(0, Math.min(claimed.size(), CLAIMS_MAX))))
        .build();
  }

  /** Resizes the node's window to what the consumer wants, and releases what it no longer does. */
  void adjust() {
    if (!isWritable) {
      return;
    }
    long nowNanos = System.nanoTime();
    Demand demand = table.demand(this, nowNanos);
    if (demand.window() != window) {
      window = demand.window();
      send(SubscribeRequest.newBuilder().setWindow(window).build());
    }
    sendNack(demand.released(), RELEASE);

    long delayNanos = demand.nanosUntilChange();
    if (delayNanos < (adjustTimer == null ? Long.MAX_VALUE : adjustNanos - nowNanos)) {
      EventLoop.cancel(adjustTimer);
      adjustNanos = nowNanos + delayNanos;
      adjustTimer = loop.after(TimeUnit.NANOSECONDS.toMillis(delayNanos) + 1, this::onAdjustDue);
    }
  }

  private void onAdjustDue() {
    adjustTimer = null;
    table.sendOutcomes();
  }

  @Override
  void onResponse(SubscribeResponse response) {
    switch (response.getFrameCase()) {
      case OPENED -> onOpened(response.getOpened());
      case DELIVERIES -> onDeliveries(response.getDeliveries().getDeliveriesList());
      case ACK -> onAckAnswer(response.getAck());
      case EPOCH -> onEpoch(response.getEpoch());
      case CANCELLED -> table.onCancelled(this, response.getCancelled());
      case SETTINGS -> {
        maxDeliveries = response.getSettings().getGroup().getSettings().getMaxDeliveries();
        keepsResults = response.getSettings().getGroup().getSettings().getKeepResultsMs() != 0;
        isGroupPaused = response.getSettings().getGroup().getSettings().getPaused();
        connections.logWarnings(response.getSettings().getWarningsList());
        scheduleExtensions(response.getSettings().getGroup().getAckDeadlineMs());
        adjust();
        extend();
      }
      default -> {}
    }
  }

  private void onOpened(SubscribeOpened response) {
    if (groupId != 0 && groupId != response.getGroup().getId()) {
      fail(Errors.permanent(Code.UNKNOWN_GROUP, "the group " + open.getGroup() + " was deleted"));
      return;
    }
    markHealthy();
    topicId = response.getTopic().getId();
    groupId = response.getGroup().getId();
    maxDeliveries = response.getGroup().getSettings().getMaxDeliveries();
    keepsResults = response.getGroup().getSettings().getKeepResultsMs() != 0;
    isGroupPaused = response.getGroup().getSettings().getPaused();
    connections.logWarnings(response.getWarningsList());
    EventLoop.cancel(abandonTimer);
    abandonTimer = null;

    isWritable = true;
    scheduleExtensions(response.getAckDeadlineMs());
    adjust();
    unconfirmed.keySet().forEach(this::sendAck);
    keepConnection();
    opened.complete(null);
    advance();
  }

  /** Sends the acks with outputs, and continues to leave or pause if that has waited for them. */
  private void advance() {
    sendOutputAcks();
    if (isLeaving) {
      leave();
    } else {
      suspend();
    }
  }

  private void onEpoch(EpochFrame frame) {
    table.onEpoch(this, frame);
    claimedPartitions.remove(frame.getPartition());
    List<PendingNack> waiting = List.copyOf(unsentNacks);
    unsentNacks.clear();
    for (PendingNack pending : waiting) {
      if (pending.delivery().partition() != frame.getPartition()
          || OffsetRanges.anyCovers(frame.getKeptList(), pending.delivery())) {
        sendNack(List.of(pending.delivery()), pending.nack());
      }
    }
  }

  private void onDeliveries(List<Delivery> deliveries) {
    if (!isWritable) {
      // After a half-close they cannot be settled, and the node gives them to other consumers.
      return;
    }
    long nowNanos = System.nanoTime();
    List<ReceivedEvent> received = new ArrayList<>(deliveries.size());
    for (Delivery delivery : deliveries) {
      try {
        WeftEvent event = new WeftEvent(Event.parseFrom(delivery.getEvent()));
        received.add(new ReceivedEvent(this, delivery, event, nowNanos));
      } catch (InvalidProtocolBufferException invalid) {
        ReceivedEvent corrupt = new ReceivedEvent(this, delivery, null, nowNanos);
        EventLoop.LOG.log(Level.WARNING, "nacking " + corrupt + ", which is not an event");
        sendNack(List.of(corrupt), ReceivedEvent.nackFrame("the record is not an event").build());
      }
    }
    if (isGroupPaused) {
      sendNack(received, RELEASE);
    } else {
      table.add(received);
      adjust();
    }
  }

  private void scheduleExtensions(int ackDeadlineMs) {
    EventLoop.cancel(extendTimer);
    extendTimer = loop.every(Math.max(1, ackDeadlineMs / 3), this::extend);
  }

  private void extend() {
    List<ReceivedEvent> held = table.extendable(this);
    if (isWritable && !held.isEmpty()) {
      ExtendFrame.Builder frame = ExtendFrame.newBuilder().addAllRanges(OffsetRanges.of(held));
      send(SubscribeRequest.newBuilder().setExtend(frame).build());
    }
  }

  void settle(List<Outcome> outcomes) {
    List<ReceivedEvent> plainAcks = new ArrayList<>(outcomes.size());
    for (Outcome outcome : outcomes) {
      if (outcome.nack() != null) {
        sendNack(List.of(outcome.delivery()), outcome.nack());
      } else if (!outcome.outputs().isEmpty()) {
        outputAcks.add(outcome.delivery(), outcome.result(), outcome.outputs());
      } else if (outcome.result().isEmpty()) {
        plainAcks.add(outcome.delivery());
      } else {
        sendAck(register(new PendingAck(List.of(outcome.delivery()), outcome.result(), 0)));
      }
    }
    if (!plainAcks.isEmpty()) {
      sendAck(register(new PendingAck(plainAcks, ByteString.EMPTY, 0)));
    }
    sendOutputAcks();
    if (isStopped()) {
      abandonAcks(Errors.closed("consumer"));
    }
  }

  private long register(PendingAck ack) {
    unconfirmed.put(nextRequestId, ack);
    return nextRequestId++;
  }

  private void sendAck(long requestId) {
    PendingAck ack = unconfirmed.get(requestId);
    if (isWritable && ack != null) {
      AckFrame.Builder frame =
          AckFrame.newBuilder()
              .setRequestId(requestId)
              .setResult(ack.result())
              .addAllRanges(OffsetRanges.of(ack.deliveries()));
      send(SubscribeRequest.newBuilder().setAck(frame).build());
    }
  }

  private void sendOutputAcks() {
    if (isWritable && outputRetryTimer == null) {
      for (AckPublishFrame frame : outputAcks.takeFrames(() -> nextRequestId++)) {
        send(SubscribeRequest.newBuilder().setAckPublish(frame).build());
      }
    }
  }

  private void onOutputAnswer(AckAnswer answer) {
    long delayMs = outputAcks.onAnswer(answer);
    if (delayMs > 0) {
      EventLoop.cancel(outputRetryTimer);
      outputRetryTimer =
          loop.after(
              delayMs,
              () -> {
                outputRetryTimer = null;
                advance();
              });
    }
    advance();
  }

  private void nackRejected(ReceivedEvent delivery, WeftException error) {
    String reason = "outputs were rejected: " + error.detail();
    EventLoop.LOG.log(Level.WARNING, "nacking " + delivery + ", whose " + reason);
    sendNack(List.of(delivery), ReceivedEvent.nackFrame(reason).build());
  }

  private void sendNack(List<ReceivedEvent> deliveries, NackFrame nack) {
    // Until an epoch frame has kept a claimed delivery, its nack could hit a redelivery.
    boolean isUnanswered =
        !nack.getRelease()
            && deliveries.stream().anyMatch(it -> claimedPartitions.contains(it.partition()));
    if (isWritable && !deliveries.isEmpty() && !isUnanswered) {
      NackFrame.Builder frame = nack.toBuilder().addAllRanges(OffsetRanges.of(deliveries));
      send(SubscribeRequest.newBuilder().setNack(frame).build());
    } else if (!nack.getRelease()) {
      deliveries.forEach(delivery -> unsentNacks.add(new PendingNack(delivery, nack)));
    }
  }

  private void onAckAnswer(AckAnswer answer) {
    if (outputAcks.awaits(answer.getRequestId())) {
      onOutputAnswer(answer);
      return;
    }
    PendingAck ack = unconfirmed.remove(answer.getRequestId());
    if (ack == null) {
      return;
    }
    List<ReceivedEvent> committed = ack.deliveries();
    for (AckRefusal refusal : answer.getRefusedList()) {
      List<ReceivedEvent> rejected = new ArrayList<>();
      List<ReceivedEvent> others = new ArrayList<>();
      for (ReceivedEvent delivery : committed) {
        boolean isRejected =
            !refusal.hasRange() || OffsetRanges.contains(refusal.getRange(), delivery);
        (isRejected ? rejected : others).add(delivery);
      }
      committed = others;
      WeftException error = Errors.fromProto(refusal.getError());
      if (error.isRetryable() && ack.retries() < ACK_RETRIES_MAX && !rejected.isEmpty()) {
        long requestId = register(new PendingAck(rejected, ack.result(), ack.retries() + 1));
        loop.after(EventLoop.backoffMs(ack.retries()), () -> sendAck(requestId));
      } else {
        confirm(rejected, error);
      }
    }
    confirm(committed, null);
  }

  private void confirm(List<ReceivedEvent> deliveries, WeftException error) {
    List<CompletableFuture<Void>> futures = new ArrayList<>();
    for (ReceivedEvent delivery : deliveries) {
      if (delivery.confirmation != null) {
        futures.add(delivery.confirmation);
      }
    }
    if (!futures.isEmpty() && error == null) {
      loop.callbacks.execute(() -> futures.forEach(future -> future.complete(null)));
    } else if (!futures.isEmpty()) {
      loop.callbacks.execute(() -> futures.forEach(future -> future.completeExceptionally(error)));
    }
  }

  /** Sends the last acks, nacks started deliveries, releases the others and half-closes. */
  void leave() {
    isLeaving = true;
    List<ReceivedEvent> unsettled = table.removeTaken(this);
    table.sendOutcomes();
    sendNack(unsettled, CLOSED);
    if (!outputAcks.isEmpty()) {
      // They may need a retry or a nack. Their response calls this method again.
      return;
    }
    if (isWritable) {
      releaseAndHalfClose(table.removeWaiting(this));
    } else if (unconfirmed.isEmpty()) {
      fail(Errors.closed("consumer"));
    }
  }

  /**
   * Ends the stream like {@link #leave()} if the consumer is paused and nothing is being processed.
   */
  void suspend() {
    if (!isWritable || !table.isSuspended()) {
      return;
    }
    table.sendOutcomes();
    List<ReceivedEvent> unseen = outputAcks.isEmpty() ? table.removeIfSuspended(this) : null;
    if (unseen != null) {
      table.sendOutcomes();
      releaseAndHalfClose(unseen);
    }
  }

  private void releaseAndHalfClose(List<ReceivedEvent> unseen) {
    sendNack(unseen, RELEASE);
    halfClose();
    isWritable = false;
  }

  @Override
  boolean wantsStream() {
    return isLeaving || hasUnconfirmedAcks() || !table.isSuspended();
  }

  @Override
  boolean onLost(WeftException error) {
    isWritable = false;
    EventLoop.cancel(extendTimer);
    table.onStreamLost(this);
    outputAcks.onStreamLost();
    if (abandonTimer == null) {
      abandonTimer = loop.after(CLAIM_TIMEOUT_MS, this::abandonDeliveries);
    }
    return isRecoverable(error) && (!isLeaving || hasUnconfirmedAcks());
  }

  /** The group has given the deliveries to other consumers by now. */
  private void abandonDeliveries() {
    unsentNacks.clear();
    table.removeTaken(this);
  }

  private boolean hasUnconfirmedAcks() {
    return !unconfirmed.isEmpty() || !outputAcks.isEmpty();
  }

  @Override
  void onFailed(WeftException error) {
    onLost(error);
    EventLoop.cancel(abandonTimer);
    EventLoop.cancel(adjustTimer);
    abandonDeliveries();
    abandonAcks(error);
    opened.completeExceptionally(error);
    if (isLeaving) {
      ended.complete(null);
    } else {
      ended.completeExceptionally(error);
    }
  }

  private void abandonAcks(WeftException cause) {
    String text = "the ack was not confirmed: " + cause.getMessage();
    WeftException error = new WeftException(Code.OUTCOME_UNKNOWN, RetryClass.IF_IDEMPOTENT, text);
    unconfirmed.values().forEach(ack -> confirm(ack.deliveries(), error));
    unconfirmed.clear();
    outputAcks.abandon(error);
  }
}
