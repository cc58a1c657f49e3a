package weft;

import weft.v1.StoredEvent;

/**
 * A stored event with its position.
 *
 * @param topic the name of the topic
 * @param partition the event's partition
 * @param offset the event's offset in its partition
 * @param event the event
 */
public record ObservedEvent(String topic, int partition, long offset, WeftEvent event) {
  static ObservedEvent fromProto(String topic, StoredEvent stored) {
    WeftEvent event = new WeftEvent(stored.getEvent());
    return new ObservedEvent(topic, stored.getPartition(), stored.getOffset(), event);
  }

  /** Returns whether the event is a tombstone, which deletes its key from a compacted topic. */
  public boolean isDeleted() {
    return event.type().equals(WeftEvent.TOMBSTONE_TYPE);
  }
}
