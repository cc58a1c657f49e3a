package weft;

import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import weft.WeftException.Code;
import weft.v1.OwnershipGrpc;
import weft.v1.SlotsUpdate;
import weft.v1.WatchSlotsRequest;

/** Follows the slots of one instance and reports their changes. Confined to the event loop. */
final class SlotWatch extends ReconnectingStream<WatchSlotsRequest, SlotsUpdate> {
  /** Completes when the watch has ended and the listener has seen the loss of all slots. */
  final CompletableFuture<Void> ended = new CompletableFuture<>();

  private final WatchSlotsRequest request;
  private final Consumer<SlotChange> listener;
  private final Map<Integer, Long> owned = new HashMap<>();
  private Map<Integer, Long> reported = Map.of();
  private boolean isFirstUpdate;
  private boolean isListenerRunning;
  private boolean isDeregistered;

  SlotWatch(
      ConnectionManager connections, WatchSlotsRequest request, Consumer<SlotChange> listener) {
    super(connections, OwnershipGrpc.getWatchSlotsMethod(), null);
    this.request = request.toBuilder().setHeartbeatMs(StreamMonitor.HEARTBEAT_MS).build();
    this.listener = listener;
  }

  /** Ends the watch once the instance has lost its slots. */
  void onDeregistered() {
    isDeregistered = true;
    if (owned.isEmpty()) {
      fail(Errors.closed("registration"));
    }
  }

  @Override
  WatchSlotsRequest openRequest() {
    isFirstUpdate = true;
    return request;
  }

  @Override
  void onResponse(SlotsUpdate update) {
    if (update.getHeartbeat()) {
      return;
    }
    markHealthy();
    if (isFirstUpdate) {
      owned.clear();
      isFirstUpdate = false;
    }
    update.getLostList().forEach(slot -> owned.remove(slot.getSlot()));
    update.getGainedList().forEach(slot -> owned.put(slot.getSlot(), slot.getEpoch()));
    report();
  }

  @Override
  boolean onLost(WeftException error) {
    // After its lease has expired, the instance is missing until it is registered again.
    boolean isMissing = error.code() == Code.NOT_FOUND || error.code() == Code.UNKNOWN_SERVICE;
    if (isMissing) {
      owned.clear();
      report();
    }
    return !isDeregistered && (isMissing || connections.isRecoverable(error));
  }

  @Override
  void onFailed(WeftException error) {
    if (!isDeregistered && error.code() != Code.CLOSED) {
      EventLoop.LOG.log(Level.WARNING, "watching slots has stopped: " + error.getMessage());
    }
    owned.clear();
    report();
  }

  /** Calls the listener, one call at a time. Changes during a call are merged into the next. */
  private void report() {
    if (isListenerRunning) {
      return;
    }
    if (owned.equals(reported)) {
      if (isStopped()) {
        ended.complete(null);
      }
      return;
    }
    SlotChange change = SlotChange.between(reported, owned);
    reported = Map.copyOf(owned);
    isListenerRunning = true;
    CompletableFuture.runAsync(() -> listener.accept(change), loop.workers)
        .whenCompleteAsync(
            (_, error) -> {
              if (error != null) {
                EventLoop.LOG.log(Level.WARNING, "the slot listener failed", error.getCause());
              }
              isListenerRunning = false;
              report();
            },
            loop);
  }
}
