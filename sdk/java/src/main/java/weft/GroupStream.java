package weft;

import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import weft.DeliveryTable.Outcome;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.AckAnswer;
import weft.v1.AckFrame;
import weft.v1.AckPublishFrame;
import weft.v1.AckRefusal;
import weft.v1.Delivery;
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

  private record PendingAck(List<ReceivedEvent> deliveries, ByteString result, int retries) {}

  final DeliveryTable table;
  final Metrics metrics;
  final CompletableFuture<Void> opened = new CompletableFuture<>();

  /** Completes when the stream has ended permanently, normally only after {@link #leave()}. */
  final CompletableFuture<Void> ended = new CompletableFuture<>();

  /** The delivery limit of the group, or 0. Any thread may read it. */
  volatile int maxDeliveries;

  private final SubscribeOpen open;
  private final long holdNanosMax;
  private final Map<Long, PendingAck> unconfirmed = new LinkedHashMap<>();
  private final OutputAcks outputAcks = new OutputAcks(this::confirm, this::nackRejected);
  private long nextRequestId = 1;
  private int topicId;
  private int groupId;
  private boolean isWritable;
  private boolean isLeaving;
  private Future<?> extendTimer;
  private boolean acceptsOutputs;

  /** Set while a rejection holds back the acks with outputs. */
  private Future<?> outputRetryTimer;

  GroupStream(
      ConnectionManager connections, DeliveryTable table, SubscribeOpen open, long holdNanosMax) {
    super(connections, EventsGrpc.getSubscribeMethod(), StreamMonitor.SUBSCRIBE_KEEP_ALIVE);
    this.table = table;
    this.open = open.toBuilder().setHeartbeatMs(StreamMonitor.HEARTBEAT_MS).build();
    this.holdNanosMax = holdNanosMax;
    metrics = Metrics.forTopic(open.getTopic(), open.getGroup());
  }

  String topic() {
    return open.getTopic();
  }

  @Override
  SubscribeRequest openRequest() {
    return SubscribeRequest.newBuilder().setOpen(open.toBuilder().setTopicId(topicId)).build();
  }

  @Override
  void onResponse(SubscribeResponse response) {
    switch (response.getFrameCase()) {
      case OPENED -> onOpened(response.getOpened());
      case DELIVERIES -> onDeliveries(response.getDeliveries().getDeliveriesList());
      case ACK -> onAckAnswer(response.getAck());
      case EPOCH ->
          table.onEpoch(this, response.getEpoch().getPartition(), response.getEpoch().getEpoch());
      case SETTINGS -> {
        maxDeliveries = response.getSettings().getGroup().getSettings().getMaxDeliveries();
        scheduleExtensions(response.getSettings().getGroup().getAckDeadlineMs());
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
    isWritable = true;
    scheduleExtensions(response.getAckDeadlineMs());
    unconfirmed.keySet().forEach(this::sendAck);
    acceptsOutputs = response.getAcceptsOutputs();
    // Nodes that are too old for outputs keep their subscriptions open while they are isolated.
    if (acceptsOutputs) {
      keepConnection();
    }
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
    table.add(received);
  }

  private void scheduleExtensions(int ackDeadlineMs) {
    EventLoop.cancel(extendTimer);
    long intervalMs = Math.min(ackDeadlineMs / 3, TimeUnit.NANOSECONDS.toMillis(holdNanosMax) / 4);
    extendTimer = loop.every(Math.max(1, intervalMs), this::extend);
  }

  private void extend() {
    sendNack(table.removeNeglected(this, holdNanosMax), RELEASE);
    List<ReceivedEvent> held = table.extendable(this, holdNanosMax);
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
    if (!isWritable) {
      return;
    }
    if (!acceptsOutputs) {
      outputAcks.rejectAsUnsupported();
    } else if (outputRetryTimer == null) {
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
    if (isWritable && !deliveries.isEmpty()) {
      NackFrame.Builder frame = nack.toBuilder().addAllRanges(OffsetRanges.of(deliveries));
      send(SubscribeRequest.newBuilder().setNack(frame).build());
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

  /** Releases unseen deliveries, sends the last acks and half-closes the stream. */
  void leave() {
    isLeaving = true;
    table.sendOutcomes();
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
    return isRecoverable(error) && (!isLeaving || hasUnconfirmedAcks());
  }

  private boolean hasUnconfirmedAcks() {
    return !unconfirmed.isEmpty() || !outputAcks.isEmpty();
  }

  @Override
  void onFailed(WeftException error) {
    onLost(error);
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
