package weft;

import weft.v1.ExtendFrame;
import weft.v1.PublishBatches;
import weft.v1.PublishStreamRequest;
import weft.v1.SubscribeRequest;

/**
 * Decides when the successive calls of one stream need a keep-alive, and when one has gone silent.
 * Behind a proxy, each call can reach another node than the connection's member stream.
 *
 * <p>Ticks are counted, not elapsed time, so that a pause of this process is not a timeout.
 */
final class StreamMonitor {
  /** The heartbeat interval that every long-lived stream requests. */
  static final int HEARTBEAT_MS = 1000;

  static final int TICK_MS = 500;
  static final SubscribeRequest SUBSCRIBE_KEEP_ALIVE =
      SubscribeRequest.newBuilder().setExtend(ExtendFrame.getDefaultInstance()).build();
  static final PublishStreamRequest PUBLISH_KEEP_ALIVE =
      PublishStreamRequest.newBuilder().setBatches(PublishBatches.getDefaultInstance()).build();

  private static final int KEEP_ALIVE_TICKS = 4;
  private static final int LIVE_TICKS = 4;
  private static final int SILENT_TICKS = 10;
  private static final int SILENT_TICKS_MAX = 640;

  /** Exceeds the node's own waits, so that its more specific error arrives first. */
  private static final int OPEN_TICKS = 24;

  private int limit = SILENT_TICKS;
  private long ticks;
  private int silentTicks;
  private boolean hasResponse;

  void onCallStarted() {
    ticks = 0;
    silentTicks = 0;
    hasResponse = false;
  }

  void onResponse() {
    silentTicks = 0;
    hasResponse = true;
  }

  /** Returns false if the call has gone silent. One that is not read receives no heartbeats. */
  boolean tick(boolean isReading) {
    ticks++;
    if (!isReading || ++silentTicks < (hasResponse ? limit : OPEN_TICKS)) {
      return true;
    }
    // On a slow network, a large message looks like silence, and would end each new call too.
    boolean endsEarly = hasResponse && ticks < 2L * limit;
    limit = endsEarly ? Math.min(2 * limit, SILENT_TICKS_MAX) : SILENT_TICKS;
    return false;
  }

  boolean isKeepAliveDue() {
    return ticks % KEEP_ALIVE_TICKS == 0;
  }

  boolean isLive() {
    return silentTicks < LIVE_TICKS;
  }
}
