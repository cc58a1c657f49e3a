package weft;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.function.Predicate;
import weft.v1.Event;
import weft.v1.EventsGrpc;
import weft.v1.StartAt;
import weft.v1.StoredEvent;
import weft.v1.SubscribeOpen;
import weft.v1.SubscribeRequest;
import weft.v1.SubscribeResponse;

/** An observer's buffer, which a stream on the event loop fills from the last offsets read. */
final class ObserverStream extends EventStream<ObservedEvent> {
  private static final int FRAMES_MAX = 2;

  private final WeftClient client;
  private final String topic;
  private final Reader reader;
  private final Metrics metrics;

  // The lock of this object's buffer guards the following fields.
  private final Deque<Iterator<StoredEvent>> frames = new ArrayDeque<>();
  private boolean isComplete;
  private boolean isPaused;
  private WeftException failure;

  private ObserverStream(WeftClient client, SubscribeOpen.Builder open, Predicate<Event> filter) {
    this.client = client;
    topic = open.getTopic();
    metrics = Metrics.forTopic(topic, "");
    reader = new Reader(open.setNamespace(client.namespace()).setPlain(true), filter);
  }

  /** Opens a stream that yields {@code first}, and then the observed events that pass a filter. */
  static ObserverStream open(
      WeftClient client,
      SubscribeOpen.Builder open,
      int timeoutMs,
      List<StoredEvent> first,
      Predicate<Event> filter) {
    ObserverStream stream =
        client.track(client.observers, new ObserverStream(client, open, filter));
    stream.append(first);
    Reader reader = stream.reader;
    reader.loop.execute(reader::start);
    Future<?> timeout = reader.loop.after(timeoutMs, () -> reader.fail(reader.problem()));
    reader.opened.whenComplete((_, _) -> timeout.cancel(false));
    try {
      EventLoop.await(reader.opened);
    } catch (WeftException error) {
      stream.close();
      throw error;
    }
    return stream;
  }

  @Override
  ObservedEvent take(long timeoutNanos) throws InterruptedException {
    ObservedEvent event = next(timeoutNanos);
    if (event != null) {
      metrics.countConsumed();
    }
    return event;
  }

  private ObservedEvent next(long timeoutNanos) throws InterruptedException {
    long startNanos = System.nanoTime();
    synchronized (frames) {
      while (frames.isEmpty() || isPaused) {
        if (failure != null && frames.isEmpty()) {
          throw failure.rethrown();
        }
        long remainingNanos = timeoutNanos - (System.nanoTime() - startNanos);
        if (isEnded() || timeoutNanos <= 0 || remainingNanos <= 0) {
          return null;
        }
        TimeUnit.NANOSECONDS.timedWait(frames, remainingNanos);
      }
      StoredEvent stored = frames.element().next();
      if (!frames.element().hasNext()) {
        frames.remove();
        reader.loop.execute(reader::read);
      }
      return ObservedEvent.fromProto(topic, stored);
    }
  }

  @Override
  void setPaused(boolean isPaused) {
    synchronized (frames) {
      this.isPaused = isPaused;
      frames.notifyAll();
    }
  }

  @Override
  public boolean isPaused() {
    synchronized (frames) {
      return isPaused;
    }
  }

  @Override
  public boolean isEnded() {
    synchronized (frames) {
      return isComplete && frames.isEmpty();
    }
  }

  @Override
  public void close() {
    synchronized (frames) {
      frames.clear();
      finish(null);
    }
    reader.loop.execute(() -> reader.fail(Errors.closed("observer")));
  }

  private void append(List<StoredEvent> events) {
    synchronized (frames) {
      if (!events.isEmpty() && !isComplete) {
        frames.add(events.iterator());
        frames.notifyAll();
      }
    }
  }

  private void finish(WeftException error) {
    client.observers.remove(this);
    synchronized (frames) {
      failure = isComplete ? failure : error;
      isComplete = true;
      frames.notifyAll();
    }
  }

  private final class Reader extends ReconnectingStream<SubscribeRequest, SubscribeResponse> {
    private final CompletableFuture<Void> opened = new CompletableFuture<>();
    private final SubscribeOpen.Builder open;
    private final Predicate<Event> filter;
    private final boolean isWholeTopic;
    private final Map<Integer, Long> nextOffsets = new HashMap<>();

    Reader(SubscribeOpen.Builder open, Predicate<Event> filter) {
      super(
          client.connections, EventsGrpc.getSubscribeMethod(), StreamMonitor.SUBSCRIBE_KEEP_ALIVE);
      this.open = open.setHeartbeatMs(StreamMonitor.HEARTBEAT_MS);
      open.setIgnoresRedirect(connections.settings.ignoreRedirects());
      this.filter = filter;
      isWholeTopic = open.getOffsetsCount() == 0 && !open.getUntilEnd();
    }

    @Override
    SubscribeRequest openRequest() {
      if (!nextOffsets.isEmpty()) {
        open.setStart(StartAt.START_AT_OFFSET).clearTimeMs().putAllOffsets(nextOffsets);
      }
      if (open.getOffsetsCount() > 0) {
        open.setAllPartitions(isWholeTopic);
      }
      return SubscribeRequest.newBuilder().setOpen(open).build();
    }

    @Override
    boolean wantsMore() {
      synchronized (frames) {
        return frames.size() < FRAMES_MAX;
      }
    }

    @Override
    void onResponse(SubscribeResponse response) {
      if (response.hasOpened()) {
        markHealthy();
        connections.logWarnings(response.getOpened().getWarningsList());
        open.setTopicId(response.getOpened().getTopic().getId());
        nextOffsets.putAll(response.getOpened().getOffsetsMap());
        if (response.getOpened().hasWatch() && open.getWatch().getDeletionsFromCount() == 0) {
          open.setWatch(response.getOpened().getWatch());
        }
        opened.complete(null);
      } else if (response.hasEvents()) {
        List<StoredEvent> events = response.getEvents().getEventsList();
        events.forEach(stored -> nextOffsets.put(stored.getPartition(), stored.getOffset() + 1));
        append(events.stream().filter(stored -> filter.test(stored.getEvent())).toList());
      } else if (response.hasEnd()) {
        stop();
        finish(null);
      }
    }

    @Override
    boolean onLost(WeftException error) {
      return isRecoverable(error);
    }

    @Override
    void onFailed(WeftException error) {
      finish(error);
      opened.completeExceptionally(error);
    }
  }
}
