package weft;

/** The connection state of a {@link WeftClient}. */
public enum ConnectionState {
  /** The client has a node that responds. */
  CONNECTED,
  /** The client has lost its node and is trying others, without a time limit. */
  RECONNECTING,
  /** The application has closed the client. */
  CLOSED
}
