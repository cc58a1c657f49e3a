package weft;

import com.google.protobuf.ByteString;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BooleanSupplier;
import java.util.function.Predicate;
import weft.ReceivedEvent.State;
import weft.WeftException.Code;
import weft.v1.CancelledFrame;
import weft.v1.EpochFrame;
import weft.v1.NackFrame;
import weft.v1.Output;

/**
 * The unsettled deliveries of one consumer, shared by the event loop and the application's threads.
 *
 * <p>The prefetch window bounds its size. No application code runs under its lock.
 */
final class DeliveryTable implements ReceivedEvent.Settler {
  /** An ack or nack to send. {@code nack} is null for an ack. */
  record Outcome(ReceivedEvent delivery, ByteString result, List<Output> outputs, NackFrame nack) {}

  /** When a handler is called: once this many deliveries wait, or this long after the first. */
  record BatchLimits(int eventsMax, long waitNanosMax) {
    static final BatchLimits SINGLE = new BatchLimits(1, 0);
  }

  /** The window that a stream should have, the deliveries to release, and when to ask again. */
  record Demand(int window, List<ReceivedEvent> released, long nanosUntilChange) {}

  /** The deliveries of one handler call, and how many of them are neither settled nor stale. */
  static final class HandlerCall {
    final List<ReceivedEvent> deliveries = new ArrayList<>(1);
    private int held;

    /** Whether another worker has taken the place of this call's. */
    boolean isHung;
  }

  /** What must not be handled twice at once: a key or, without one, an offset. */
  private record OrderingKey(PartitionId partition, ByteString key, long offset) {
    static OrderingKey of(ReceivedEvent delivery) {
      ByteString key = delivery.event().proto().getKey();
      PartitionId partition = new PartitionId(delivery.stream, delivery.partition());
      return new OrderingKey(partition, key, key.isEmpty() ? delivery.offset() : -1);
    }
  }

  private record PartitionId(GroupStream stream, int partition) {}

  private static final class PartitionState {
    final Map<Long, ReceivedEvent> held = new HashMap<>();
    long epoch;
    int dispatch;
  }

  private final EventLoop loop;
  private final Prefetch prefetch;
  private final Runnable onSuspended;
  private final Runnable onDemandChanged;
  private final Map<PartitionId, PartitionState> partitions = new HashMap<>();
  private final Deque<ReceivedEvent> waiting = new ArrayDeque<>();

  /** The stale deliveries whose handlers still run. */
  private final Map<OrderingKey, List<ReceivedEvent>> cancelled = new HashMap<>();

  /** The calls of those handlers. */
  private final Set<HandlerCall> cancelledCalls = new HashSet<>();

  private List<Outcome> outcomes = new ArrayList<>();
  private boolean isSendScheduled;
  private boolean isSendImmediate;
  private int runningHandlers;
  private int workers;
  private boolean isPaused;
  private boolean isStopped;

  /** The number of held deliveries that the application has. */
  private int taken;

  /** The threads that wait in {@link #take}, and whether the last one got no delivery. */
  private int askers;

  private boolean isStarved;

  /** The last delivery of a loop, until it asks for the next one. */
  private ReceivedEvent iterated;

  /** The callbacks run on the loop, when {@link #isSuspended} or {@link #demand} may change. */
  DeliveryTable(EventLoop loop, Prefetch prefetch, Runnable onSuspended, Runnable onDemandChanged) {
    this.loop = loop;
    this.prefetch = prefetch;
    this.onSuspended = onSuspended;
    this.onDemandChanged = onDemandChanged;
  }

  synchronized void add(List<ReceivedEvent> deliveries) {
    boolean hasReplaced = false;
    for (ReceivedEvent delivery : deliveries) {
      PartitionState partition =
          advance(delivery.stream, delivery.partition(), delivery.epoch, delivery.dispatch);
      ReceivedEvent previous = partition.held.get(delivery.offset());
      if (partition.epoch != delivery.epoch
          || partition.dispatch != delivery.dispatch
          || previous != null && previous.attempt() > delivery.attempt()) {
        continue;
      }
      if (previous != null) {
        markStale(previous);
        hasReplaced = true;
      }
      partition.held.put(delivery.offset(), delivery);
      waiting.add(delivery);
    }
    if (hasReplaced) {
      waiting.removeIf(ReceivedEvent::isStale);
    }
    if (!prefetch.priorities.isEmpty() && !deliveries.isEmpty()) {
      applyPriorities(deliveries.getFirst().topic());
    }
    notifyAll();
  }

  /** Orders the waiting deliveries after some of a topic have arrived. */
  private void applyPriorities(String topic) {
    prefetch.onArrived(topic);
    List<ReceivedEvent> sorted = new ArrayList<>(waiting);
    sorted.sort(Comparator.comparingInt(it -> prefetch.priorities.indexOf(it.topic())));
    waiting.clear();
    waiting.addAll(sorted);
    sendSoon();
  }

  /** Makes a partition's deliveries stale, except those that its leader has kept for the stream. */
  synchronized void onEpoch(GroupStream stream, EpochFrame frame) {
    PartitionState partition = partition(stream, frame.getPartition());
    partition.epoch = frame.getEpoch();
    partition.dispatch = frame.getDispatch();
    List<ReceivedEvent> lost = new ArrayList<>(partition.held.values());
    lost.removeIf(delivery -> OffsetRanges.anyCovers(frame.getKeptList(), delivery));
    invalidate(lost);
  }

  /** Makes the delivery of a cancelled job stale. Its ack only frees its place in the window. */
  synchronized void onCancelled(GroupStream stream, CancelledFrame frame) {
    ReceivedEvent delivery = partition(stream, frame.getPartition()).held.get(frame.getOffset());
    if (delivery != null) {
      revoke(delivery, null);
    }
  }

  private PartitionState partition(GroupStream stream, int index) {
    return partitions.computeIfAbsent(new PartitionId(stream, index), _ -> new PartitionState());
  }

  private PartitionState advance(GroupStream stream, int index, long epoch, int dispatch) {
    PartitionState partition = partition(stream, index);
    if (epoch > partition.epoch || epoch == partition.epoch && dispatch > partition.dispatch) {
      partition.epoch = epoch;
      partition.dispatch = dispatch;
      invalidate(List.copyOf(partition.held.values()));
    }
    return partition;
  }

  /** Keeps the started deliveries for the next stream to claim. The node releases the others. */
  synchronized void onStreamLost(GroupStream stream) {
    removeWaiting(stream);
    partitions.forEach((id, partition) -> {
      if (id.stream() == stream) {
        partition.epoch = 0;
        partition.dispatch = 0;
      }
    });
  }

  /** Returns a stream's deliveries that the application has, or whose outcomes are gathered. */
  synchronized List<ReceivedEvent> claimable(GroupStream stream) {
    List<ReceivedEvent> found = held(delivery -> delivery.stream == stream);
    outcomes.stream().map(Outcome::delivery).filter(it -> it.stream == stream).forEach(found::add);
    return found;
  }

  /** Makes the deliveries that the application has stale, and returns them. */
  synchronized List<ReceivedEvent> removeTaken(GroupStream stream) {
    List<ReceivedEvent> started =
        held(delivery -> delivery.stream == stream && delivery.state == State.TAKEN);
    invalidate(started);
    return started;
  }

  /** Removes a stream's unwanted and overdue deliveries, and computes its window. */
  synchronized Demand demand(GroupStream stream, long nowNanos) {
    if (isPaused || isStopped || stream.isGroupPaused) {
      return new Demand(0, removeWaiting(stream), Long.MAX_VALUE);
    }

    // Idle handlers are about to take the first deliveries, or collect them for their batches.
    int reserved = idleSlots();
    List<ReceivedEvent> overdue = new ArrayList<>();
    long nanosUntilRelease = Long.MAX_VALUE;
    for (ReceivedEvent delivery : waiting) {
      if (reserved > 0 && !isBlocked(delivery)) {
        reserved--;
      } else if (delivery.stream == stream) {
        long remainingNanos = delivery.receivedNanos + prefetch.waitNanosMax - nowNanos;
        if (remainingNanos > 0) {
          nanosUntilRelease = remainingNanos;
          break;
        }
        overdue.add(delivery);
      }
    }
    if (!overdue.isEmpty()) {
      prefetch.onOverdue(stream.topic(), free());
      invalidate(overdue);
    }

    int window = window(stream, nowNanos);
    return new Demand(
        window, overdue, Math.min(nanosUntilRelease, prefetch.nanosUntilChange(nowNanos)));
  }

  synchronized int window(GroupStream stream, long nowNanos) {
    int spare = prefetch.spare(stream.topic(), free(), nowNanos);
    if (isPaused || isStopped || stream.isGroupPaused) {
      return 0;
    }
    // Each of these can block a redelivery, which must not take an idle handler's slot.
    for (List<ReceivedEvent> stale : cancelled.values()) {
      spare += stale.size();
    }
    return Math.min(prefetch.limit, stream.taken + spare);
  }

  /** Returns how many deliveries the idle handlers can take. */
  private int idleSlots() {
    return (prefetch.handlers - runningHandlers) * prefetch.batchSize;
  }

  /** Returns how many deliveries the application can start now. */
  private int free() {
    if (prefetch.handlers > 0) {
      return idleSlots();
    }
    return Math.max(askers, isStarved || taken == 0 ? 1 : 0);
  }

  synchronized List<ReceivedEvent> extendable(GroupStream stream) {
    return held(delivery -> delivery.stream == stream);
  }

  synchronized List<ReceivedEvent> heldLongerThan(long limitNanos) {
    long nowNanos = System.nanoTime();
    return held(it -> it.state == State.TAKEN && nowNanos - it.takenNanos > limitNanos);
  }

  /** Settles a delivery in the application's place, and makes it stale. A null nack is an ack. */
  synchronized void revoke(ReceivedEvent delivery, NackFrame nack) {
    if (delivery.state == State.WAITING || delivery.state == State.TAKEN) {
      outcomes.add(new Outcome(delivery, ByteString.EMPTY, List.of(), nack));
      invalidate(List.of(delivery));
    }
  }

  /** Frees the places of cancelled calls that exceed a duration. Returns their first deliveries. */
  synchronized List<ReceivedEvent> replaceHung(long limitNanos) {
    List<ReceivedEvent> hung = new ArrayList<>();
    for (HandlerCall call : cancelledCalls) {
      if (!call.isHung && System.nanoTime() - call.deliveries.getFirst().takenNanos > limitNanos) {
        call.isHung = true;
        runningHandlers--;
        releaseWorker();
        sendSoon();
        hung.add(call.deliveries.getFirst());
      }
    }
    return hung;
  }

  /** Nacks and returns one redelivery per timeout for each event of a hung handler. */
  synchronized List<ReceivedEvent> failHungRedeliveries(
      long nowNanos, long timeoutNanos, NackFrame nack) {
    List<ReceivedEvent> failed = new ArrayList<>();
    for (ReceivedEvent stale : cancelled.values().stream().flatMap(List::stream).toList()) {
      ReceivedEvent next = partition(stale.stream, stale.partition()).held.get(stale.offset());
      boolean isDue = stale.call.isHung && nowNanos - stale.failedNanos >= timeoutNanos;
      if (isDue && next != null && next.state == State.WAITING) {
        stale.failedNanos = nowNanos;
        revoke(next, nack);
        failed.add(next);
      }
    }
    return failed;
  }

  synchronized int hungCount() {
    return (int) cancelledCalls.stream().filter(call -> call.isHung).count();
  }

  /** Removes and returns the deliveries that the application has not seen. */
  synchronized List<ReceivedEvent> removeWaiting(GroupStream stream) {
    List<ReceivedEvent> unseen =
        held(delivery -> delivery.stream == stream && delivery.state == State.WAITING);
    invalidate(unseen);
    return unseen;
  }

  /**
   * Like {@link #removeWaiting(GroupStream)}, but returns null unless the consumer is suspended.
   */
  synchronized List<ReceivedEvent> removeIfSuspended(GroupStream stream) {
    return isSuspended() ? removeWaiting(stream) : null;
  }

  synchronized void setPaused(boolean isPaused) {
    this.isPaused = isPaused;
    sendSoon();
    notifyAll();
    if (isSuspended()) {
      loop.execute(onSuspended);
    }
  }

  synchronized boolean isPaused() {
    return isPaused;
  }

  /** Returns whether a pause has reached the point at which the consumer needs no streams. */
  synchronized boolean isSuspended() {
    return isPaused && taken == 0;
  }

  private List<ReceivedEvent> held(Predicate<ReceivedEvent> filter) {
    List<ReceivedEvent> found = new ArrayList<>();
    for (PartitionState partition : partitions.values()) {
      partition.held.values().stream().filter(filter).forEach(found::add);
    }
    return found;
  }

  private void invalidate(List<ReceivedEvent> deliveries) {
    if (!deliveries.isEmpty()) {
      deliveries.forEach(this::markStale);
      waiting.removeIf(ReceivedEvent::isStale);
      sendSoon();
      notifyAll();
    }
  }

  private void markStale(ReceivedEvent delivery) {
    remove(delivery, State.STALE);
    if (delivery.call != null) {
      delivery.failedNanos = System.nanoTime();
      cancelled.computeIfAbsent(OrderingKey.of(delivery), _ -> new ArrayList<>()).add(delivery);
      cancelledCalls.add(delivery.call);
      if (delivery.call.held == 0) {
        delivery.thread.interrupt();
      }
    }
  }

  private void remove(ReceivedEvent delivery, State state) {
    if (delivery.state == State.TAKEN) {
      delivery.stream.taken--;
      if (--taken == 0 && isPaused) {
        loop.execute(onSuspended);
      }
    }
    if (delivery.call != null) {
      delivery.call.held--;
    }
    delivery.state = state;
    PartitionId id = new PartitionId(delivery.stream, delivery.partition());
    partitions.get(id).held.remove(delivery.offset());
  }

  /** Returns the next delivery for an iterator, or null after the timeout or when stopped. */
  synchronized ReceivedEvent take(long timeoutNanos) throws InterruptedException {
    if (iterated != null) {
      prefetch.onFinished(1, System.nanoTime() - iterated.takenNanos);
      iterated = null;
    }
    if (isPaused || waiting.isEmpty()) {
      isStarved = true;
      askers++;
      sendSoon();
      try {
        await(() -> isStopped || !isPaused && !waiting.isEmpty(), timeoutNanos);
      } finally {
        askers--;
      }
    }
    if (isStopped || isPaused || waiting.isEmpty()) {
      return null;
    }
    if (isStarved) {
      isStarved = false;
      sendSoon();
    }
    iterated = handOut(waiting.remove());
    return iterated;
  }

  private ReceivedEvent handOut(ReceivedEvent delivery) {
    if (prefetch.onStarted(delivery.topic())) {
      sendSoon();
    }
    delivery.state = State.TAKEN;
    delivery.takenNanos = System.nanoTime();
    delivery.stream.taken++;
    delivery.thread = Thread.currentThread();
    taken++;
    return delivery;
  }

  /** Waits until another worker has something to do, and counts it. Returns false when stopped. */
  synchronized boolean reserveWorker(int workersMax, BatchLimits limits)
      throws InterruptedException {
    while (!isStopped) {
      long idleCapacity = (long) (workers - runningHandlers) * limits.eventsMax();
      boolean isNeeded = workers < workersMax && idleCapacity < waiting.size();
      long waitNanos = isNeeded ? nanosUntilDue(limits) : Long.MAX_VALUE;
      if (waitNanos <= 0) {
        workers++;
        return true;
      }
      TimeUnit.NANOSECONDS.timedWait(this, waitNanos);
    }
    return false;
  }

  synchronized void releaseWorker() {
    workers--;
    notifyAll();
  }

  /**
   * Returns the time until a handler may start, or {@code Long.MAX_VALUE} if none is foreseeable.
   */
  private long nanosUntilDue(BatchLimits limits) {
    if (isStopped || isPaused) {
      return Long.MAX_VALUE;
    }
    ReceivedEvent oldest = null;
    int count = 0;
    for (ReceivedEvent delivery : waiting) {
      if (!isBlocked(delivery)) {
        oldest = oldest == null ? delivery : oldest;
        if (++count == limits.eventsMax()) {
          return 0;
        }
      }
    }
    return oldest == null
        ? Long.MAX_VALUE
        : limits.waitNanosMax() - (System.nanoTime() - oldest.receivedNanos);
  }

  /** A cancelled handler blocks its key, and once it is hung, only its own event. */
  private boolean isBlocked(ReceivedEvent delivery) {
    return !cancelled.isEmpty()
        && cancelled.getOrDefault(OrderingKey.of(delivery), List.of()).stream()
            .anyMatch(stale -> !stale.call.isHung || stale.offset() == delivery.offset());
  }

  /** Assigns the next deliveries to a handler on this thread. Returns null if none are due. */
  synchronized HandlerCall startHandler(BatchLimits limits) {
    if (nanosUntilDue(limits) > 0) {
      return null;
    }
    HandlerCall call = new HandlerCall();
    for (Iterator<ReceivedEvent> candidates = waiting.iterator();
        call.held < limits.eventsMax() && candidates.hasNext(); ) {
      ReceivedEvent delivery = candidates.next();
      if (!isBlocked(delivery)) {
        candidates.remove();
        delivery.call = call;
        call.deliveries.add(handOut(delivery));
        call.held++;
      }
    }
    runningHandlers++;
    return call;
  }

  /** Settles the deliveries of a handler that has returned, unless they are settled or stale. */
  synchronized void finishHandler(HandlerCall call, NackFrame failure) {
    cancelledCalls.remove(call);
    if (!call.isHung) {
      runningHandlers--;
    }
    long elapsedNanos = System.nanoTime() - call.deliveries.getFirst().takenNanos;
    prefetch.onFinished(call.deliveries.size(), elapsedNanos);
    sendSoon();
    // An interrupt that was meant for this handler must not reach the thread's next task.
    Thread.interrupted();
    boolean hasUnblocked = false;
    for (ReceivedEvent delivery : call.deliveries) {
      delivery.call = null;
      settle(new Outcome(delivery, ByteString.EMPTY, List.of(), failure));
      if (delivery.isStale()) {
        OrderingKey key = OrderingKey.of(delivery);
        cancelled.get(key).remove(delivery);
        cancelled.remove(key, List.of());
        hasUnblocked = true;
      }
    }
    if (hasUnblocked || isStopped) {
      notifyAll();
    }
  }

  @Override
  public synchronized CompletableFuture<Void> ack(
      ReceivedEvent delivery, ByteString result, List<Output> outputs) {
    if (delivery.state == State.SETTLED) {
      ReceivedEvent.checkRepeatedAck(result, outputs);
    }
    if (delivery.confirmation == null && settle(new Outcome(delivery, result, outputs, null))) {
      delivery.confirmation = new CompletableFuture<>();
    }
    if (delivery.confirmation != null) {
      return delivery.confirmation;
    }
    return CompletableFuture.failedFuture(
        delivery.isStale()
            ? Errors.permanent(Code.STALE_EPOCH, delivery + " is stale, so it was not acked")
            : Errors.permanent(Code.FAILED_PRECONDITION, delivery + " is already settled"));
  }

  @Override
  public synchronized void nack(ReceivedEvent delivery, NackFrame nack) {
    settle(new Outcome(delivery, ByteString.EMPTY, List.of(), nack));
  }

  private boolean settle(Outcome outcome) {
    if (outcome.delivery().state != State.TAKEN) {
      return false;
    }
    remove(outcome.delivery(), State.SETTLED);
    outcomes.add(outcome);
    sendSoon();
    if (isStopped) {
      notifyAll();
    }
    return true;
  }

  private void sendSoon() {
    // While more deliveries wait, gathering for a millisecond saves most of the frames.
    if (waiting.isEmpty() && !isSendImmediate) {
      isSendImmediate = true;
      loop.execute(this::sendOutcomes);
    } else if (!isSendScheduled && !isSendImmediate) {
      isSendScheduled = true;
      loop.after(1, this::sendOutcomes);
    }
  }

  /** Resizes the windows, and hands the gathered outcomes to their streams. Runs on the loop. */
  void sendOutcomes() {
    List<Outcome> gathered;
    synchronized (this) {
      gathered = outcomes;
      outcomes = new ArrayList<>();
      isSendScheduled = false;
      isSendImmediate = false;
    }
    // The acks would otherwise free slots of the old windows.
    onDemandChanged.run();
    Map<GroupStream, List<Outcome>> byStream = new HashMap<>();
    for (Outcome outcome : gathered) {
      byStream.computeIfAbsent(outcome.delivery().stream, _ -> new ArrayList<>()).add(outcome);
    }
    byStream.forEach(GroupStream::settle);
  }

  /** Stops handing out deliveries. */
  synchronized void stop() {
    isStopped = true;
    sendSoon();
    notifyAll();
  }

  synchronized boolean isStopped() {
    return isStopped;
  }

  /**
   * Waits for handlers, and for the deliveries that threads other than the closing one hold.
   * Returns false if some remain.
   */
  synchronized boolean awaitIdle(Thread closer, long timeoutMs) {
    Predicate<ReceivedEvent> isInUse =
        delivery ->
            delivery.state == State.TAKEN && delivery.thread != closer && delivery.thread.isAlive();
    BooleanSupplier isIdle = () -> runningHandlers == 0 && held(isInUse).isEmpty();
    try {
      await(isIdle, TimeUnit.MILLISECONDS.toNanos(timeoutMs));
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
    return isIdle.getAsBoolean();
  }

  private void await(BooleanSupplier condition, long timeoutNanos) throws InterruptedException {
    long startNanos = System.nanoTime();
    long remainingNanos = timeoutNanos;
    while (!condition.getAsBoolean() && remainingNanos > 0) {
      TimeUnit.NANOSECONDS.timedWait(this, remainingNanos);
      remainingNanos = timeoutNanos - (System.nanoTime() - startNanos);
    }
  }
}
