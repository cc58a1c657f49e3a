package weft;

import weft.v1.Ack;
import weft.v1.PublishOpen;

/** The validated settings of a producer. An empty name means an anonymous producer. */
record ProducerSettings(
    PublishOpen open,
    String name,
    int lingerMs,
    int bufferBytes,
    long timeoutMs,
    PublishCompression compression,
    Metrics metrics) {
  /** Returns a key that is equal for producers that can share a session, or null if none can. */
  ProducerSettings sharingKey() {
    // With HANDLED, events that wait for a slow consumer would fill the window of all producers.
    if (!name.isEmpty() || open.getAck() == Ack.ACK_HANDLED) {
      return null;
    }
    return new ProducerSettings(open, name, lingerMs, 0, timeoutMs, compression, Metrics.NONE);
  }
}
