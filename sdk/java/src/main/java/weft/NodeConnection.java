package weft;

import io.grpc.CallOptions;
import io.grpc.ChannelCredentials;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import java.net.InetSocketAddress;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * A gRPC channel to one node, which adds the token to each call.
 *
 * @param rejectsCompression set once the node has turned out not to accept gzip
 */
record NodeConnection(
    Endpoint endpoint,
    ManagedChannel channel,
    TokenSource tokens,
    AtomicBoolean rejectsCompression) {
  private static final int MESSAGE_BYTES_MAX = 64 << 20;

  /**
   * Creates the channel. This can block, to load TLS libraries and files.
   *
   * @param executor runs the callbacks of the application's stubs
   */
  static NodeConnection create(Endpoint endpoint, ClientSettings settings, Executor executor) {
    ServerAddress address = endpoint.address();
    ChannelCredentials credentials = settings.credentials().get();
    NettyChannelBuilder builder;
    if (endpoint.ip() == null) {
      builder = NettyChannelBuilder.forAddress(address.host(), address.port(), credentials);
    } else {
      // The IP address keeps the name that was looked up, and gRPC verifies the certificate against
      // that.
      InetSocketAddress resolved = new InetSocketAddress(endpoint.ip(), address.port());
      builder = NettyChannelBuilder.forAddress(resolved, credentials);
    }
    builder.maxInboundMessageSize(MESSAGE_BYTES_MAX).disableRetry().disableServiceConfigLookUp();
    return new NodeConnection(
        endpoint, builder.executor(executor).build(), settings.tokens(), new AtomicBoolean());
  }

  /** Creates a call of the SDK, which no gRPC context of the application can cancel. */
  <Q, R> AuthenticatedCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    Context previous = Context.ROOT.attach();
    try {
      return newCallInContext(method, options);
    } finally {
      Context.ROOT.detach(previous);
    }
  }

  /** Creates a call that inherits the deadline and cancellation of the current gRPC context. */
  <Q, R> AuthenticatedCall<Q, R> newCallInContext(
      MethodDescriptor<Q, R> method, CallOptions options) {
    return new AuthenticatedCall<>(channel.newCall(method, options), tokens);
  }
}
