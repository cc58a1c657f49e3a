package weft;

import io.grpc.ClientStreamTracer;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.function.Consumer;

/**
 * Reports why a node rejects a new connection. The node sends GOAWAY, so gRPC would discard the
 * reason and repeat the call on further connections, without backoff.
 */
final class RejectionTracer extends ClientStreamTracer.Factory {
  private final Consumer<Status> onRejected;

  /** {@code onRejected} runs on a thread of gRPC. */
  RejectionTracer(Consumer<Status> onRejected) {
    this.onRejected = onRejected;
  }

  @Override
  public ClientStreamTracer newClientStreamTracer(
      ClientStreamTracer.StreamInfo info, Metadata headers) {
    return new ClientStreamTracer() {
      @Override
      public void streamClosed(Status status) {
        if (String.valueOf(status.getDescription()).contains("GOAWAY")) {
          onRejected.accept(status);
        }
      }
    };
  }
}
