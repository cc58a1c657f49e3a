package weft;

import io.grpc.ChannelCredentials;
import java.util.List;

/** The validated settings of a client. */
record ClientSettings(
    List<ServerAddress> seeds,
    boolean seedsOnly,
    ChannelCredentials credentials,
    TokenSource tokens,
    String namespace,
    int requestTimeoutMs,
    int closeTimeoutMs) {
  @Override
  public String toString() {
    return "ClientSettings" + seeds;
  }
}
