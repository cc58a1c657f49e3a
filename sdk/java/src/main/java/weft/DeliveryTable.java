package weft;

import com.google.protobuf.ByteString;
import java.util.ArrayDeque;
import java.util.ArrayList;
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
import weft.v1.NackFrame;

/**
 * The unsettled deliveries of one consumer, shared by the event loop and the application's threads.
 *
 * <p>The prefetch window bounds its size. No application code runs under its lock.
 */
final class DeliveryTable {
  /** An ack or nack to send. {@code nack} is null for an ack. */
  record Outcome(ReceivedEvent delivery, ByteString result, NackFrame nack) {}

  private record PartitionId(GroupStream stream, int partition) {}

  private static final class PartitionState {
    final Map<Long, ReceivedEvent> held = new HashMap<>();
    long epoch;
    int dispatch;
  }

  private final EventLoop loop;
  private final Map<PartitionId, PartitionState> partitions = new HashMap<>();
  private final Deque<ReceivedEvent> waiting = new ArrayDeque<>();

  /** Stale deliveries whose handlers still run. Each blocks its key. */
  private final Set<ReceivedEvent> cancelled = new HashSet<>();

  private List<Outcome> outcomes = new ArrayList<>();
  private boolean isSendScheduled;
  private boolean isSendImmediate;
  private int runningHandlers;
  private int workers;
  private boolean isStopped;

  DeliveryTable(EventLoop loop) {
    this.loop = loop;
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
    notifyAll();
  }

  synchronized void onEpoch(GroupStream stream, int partition, long epoch) {
    advance(stream, partition, epoch, 0);
  }

  private PartitionState advance(GroupStream stream, int index, long epoch, int dispatch) {
    PartitionState partition =
        partitions.computeIfAbsent(new PartitionId(stream, index), id -> new PartitionState());
    if (epoch > partition.epoch || epoch == partition.epoch && dispatch > partition.dispatch) {
      partition.epoch = epoch;
      partition.dispatch = dispatch;
      invalidate(List.copyOf(partition.held.values()));
    }
    return partition;
  }

  synchronized void onStreamLost(GroupStream stream) {
    invalidate(held(delivery -> delivery.stream == stream));
    partitions.keySet().removeIf(id -> id.stream() == stream);
  }

  /** Makes the deliveries that are held for too long stale, and returns the others. */
  synchronized List<ReceivedEvent> extendable(GroupStream stream, long holdNanosMax) {
    long nowNanos = System.nanoTime();
    invalidate(held(delivery -> nowNanos - delivery.receivedNanos > holdNanosMax));
    return held(delivery -> delivery.stream == stream);
  }

  /** Removes and returns the deliveries that the application has not seen. */
  synchronized List<ReceivedEvent> removeWaiting(GroupStream stream) {
    List<ReceivedEvent> unseen =
        held(delivery -> delivery.stream == stream && delivery.state == State.WAITING);
    invalidate(unseen);
    return unseen;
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
      notifyAll();
    }
  }

  private void markStale(ReceivedEvent delivery) {
    remove(delivery, State.STALE);
    if (delivery.isHandlerRunning) {
      cancelled.add(delivery);
      delivery.thread.interrupt();
    }
  }

  private void remove(ReceivedEvent delivery, State state) {
    delivery.state = state;
    PartitionId id = new PartitionId(delivery.stream, delivery.partition());
    partitions.get(id).held.remove(delivery.offset());
  }

  /** Returns the next delivery for an iterator, or null after the timeout or when stopped. */
  synchronized ReceivedEvent take(long timeoutNanos) throws InterruptedException {
    await(() -> isStopped || !waiting.isEmpty(), timeoutNanos);
    return next(true);
  }

  /** Waits until another worker has something to do, and counts it. Returns false when stopped. */
  synchronized boolean reserveWorker(int workersMax) throws InterruptedException {
    await(() -> isStopped || needsWorker(workersMax), Long.MAX_VALUE);
    workers++;
    return !isStopped;
  }

  private boolean needsWorker(int workersMax) {
    return workers < workersMax
        && workers - runningHandlers < waiting.size()
        && next(false) != null;
  }

  synchronized void releaseWorker() {
    workers--;
    notifyAll();
  }

  /** Assigns the next delivery to a handler on this thread. Returns null if there is none. */
  synchronized ReceivedEvent startHandler() {
    ReceivedEvent delivery = next(true);
    if (delivery != null) {
      delivery.isHandlerRunning = true;
      runningHandlers++;
    }
    return delivery;
  }

  /** Settles a delivery after its handler, unless it is settled or stale. */
  synchronized void finishHandler(ReceivedEvent delivery, NackFrame failure) {
    delivery.isHandlerRunning = false;
    runningHandlers--;
    // An interrupt that was meant for this handler must not reach the thread's next task.
    Thread.interrupted();
    settle(new Outcome(delivery, ByteString.EMPTY, failure));
    if (delivery.isStale() && cancelled.remove(delivery) || isStopped) {
      notifyAll();
    }
  }

  private ReceivedEvent next(boolean takes) {
    for (Iterator<ReceivedEvent> candidates = waiting.iterator();
        !isStopped && candidates.hasNext(); ) {
      ReceivedEvent delivery = candidates.next();
      if (!cancelled.isEmpty() && cancelled.stream().anyMatch(old -> conflicts(old, delivery))) {
        continue;
      }
      if (takes) {
        candidates.remove();
        delivery.state = State.TAKEN;
        delivery.thread = Thread.currentThread();
      }
      return delivery;
    }
    return null;
  }

  private static boolean conflicts(ReceivedEvent running, ReceivedEvent next) {
    ByteString key = running.event().proto().getKey();
    return running.stream == next.stream
        && running.partition() == next.partition()
        && (key.isEmpty()
            ? running.offset() == next.offset()
            : key.equals(next.event().proto().getKey()));
  }

  synchronized CompletableFuture<Void> ack(ReceivedEvent delivery, ByteString result) {
    if (delivery.confirmation == null && settle(new Outcome(delivery, result, null))) {
      delivery.confirmation = new CompletableFuture<>();
    }
    if (delivery.confirmation != null) {
      return delivery.confirmation;
    }
    return CompletableFuture.failedFuture(
        delivery.isStale()
            ? Errors.permanent(Code.STALE_EPOCH, delivery + " is stale and will be redelivered")
            : Errors.permanent(Code.FAILED_PRECONDITION, delivery + " is already settled"));
  }

  synchronized void nack(ReceivedEvent delivery, NackFrame nack) {
    settle(new Outcome(delivery, ByteString.EMPTY, nack));
  }

  private boolean settle(Outcome outcome) {
    if (outcome.delivery().state != State.TAKEN) {
      return false;
    }
    remove(outcome.delivery(), State.SETTLED);
    outcomes.add(outcome);
    // While more deliveries wait, gathering for a millisecond saves most of the frames.
    if (waiting.isEmpty() && !isSendImmediate) {
      isSendImmediate = true;
      loop.execute(this::sendOutcomes);
    } else if (!isSendScheduled && !isSendImmediate) {
      isSendScheduled = true;
      loop.after(1, this::sendOutcomes);
    }
    if (isStopped) {
      notifyAll();
    }
    return true;
  }

  /** Hands the gathered outcomes to their streams. Runs on the event loop. */
  void sendOutcomes() {
    List<Outcome> gathered;
    synchronized (this) {
      gathered = outcomes;
      outcomes = new ArrayList<>();
      isSendScheduled = false;
      isSendImmediate = false;
    }
    Map<GroupStream, List<Outcome>> byStream = new HashMap<>();
    for (Outcome outcome : gathered) {
      byStream.computeIfAbsent(outcome.delivery().stream, key -> new ArrayList<>()).add(outcome);
    }
    byStream.forEach(GroupStream::settle);
  }

  /** Stops handing out deliveries. */
  synchronized void stop() {
    isStopped = true;
    notifyAll();
  }

  synchronized boolean isStopped() {
    return isStopped;
  }

  /** Waits for handlers, and for the deliveries that threads other than the closing one hold. */
  synchronized void awaitIdle(Thread closer, long timeoutMs) {
    Predicate<ReceivedEvent> isInUse =
        delivery ->
            delivery.state == State.TAKEN && delivery.thread != closer && delivery.thread.isAlive();
    try {
      await(
          () -> runningHandlers == 0 && held(isInUse).isEmpty(),
          TimeUnit.MILLISECONDS.toNanos(timeoutMs));
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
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
