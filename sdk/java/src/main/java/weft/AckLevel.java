package weft;

import weft.v1.Ack;

/** The acknowledgement level, which determines when a publish completes. */
public enum AckLevel {
  /** The partition's leader has the event in memory. It can still be lost, and has no offset. */
  ACCEPTED(Ack.ACK_ACCEPTED),
  /** The event is fsynced on a majority of replicas. This is the default. */
  COMMITTED(Ack.ACK_COMMITTED),
  /** Consumer groups have handled the event. On timeout, the receipt reports COMMITTED. */
  HANDLED(Ack.ACK_HANDLED);

  final Ack proto;

  AckLevel(Ack proto) {
    this.proto = proto;
  }

  static AckLevel fromProto(Ack ack) {
    return ack == Ack.ACK_ACCEPTED ? ACCEPTED : ack == Ack.ACK_HANDLED ? HANDLED : COMMITTED;
  }
}
