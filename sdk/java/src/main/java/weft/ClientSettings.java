package weft;

import io.grpc.ChannelCredentials;
import java.util.List;
import java.util.function.BiConsumer;
import java.util.function.Supplier;

/** The validated settings of a client. */
record ClientSettings(
    List<ServerAddress> seeds,
    boolean seedsOnly,
    boolean ignoreRedirects,
    String zone,
    Endpoint.Resolver resolver,
    Supplier<ChannelCredentials> credentials,
    TokenSource tokens,
    boolean canCredentialsChange,
    String namespace,
    int requestTimeoutMs,
    int closeTimeoutMs,
    boolean isCloseTimeoutDefault,
    BiConsumer<ConnectionState, WeftException> stateListener) {
  @Override
  public String toString() {
    return "ClientSettings" + seeds;
  }
}
