package weft;

import io.grpc.CallOptions;
import io.grpc.ChannelCredentials;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import java.net.InetSocketAddress;
import java.util.HashSet;
import java.util.Set;
import java.util.concurrent.Executor;

/**
 * A gRPC channel to one node, which adds the token to each call.
 *
 * @param consumers the streams for which a replaced connection stays open; confined to the loop
 */
record NodeConnection(
    Endpoint endpoint, ManagedChannel channel, TokenSource tokens, Set<StreamMonitor> consumers) {
  private static final int MESSAGE_BYTES_MAX = 64 << 20;

  /**
   * Creates the channel. This can block, to load TLS libraries and files.
   *
   * @param executor runs the callbacks of the application's stubs
   */
  static NodeConnection create(Endpoint endpoint, ClientSettings settings, Executor executor) {
    ServerAddress address = endpoint.address();
    ChannelCredentials credentials =
        settings.credentials() instanceof TlsFiles files
            ? ReloadingSslContext.credentials(files)
            : settings.credentials().get();
    NettyChannelBuilder builder;
    if (endpoint.ip() == null) {
      builder = NettyChannelBuilder.forAddress(address.host(), address.port(), credentials);
    } else {
      // The IP address keeps the name that was looked up, and gRPC verifies the certificate against
      // that.
      InetSocketAddress resolved = new InetSocketAddress(endpoint.ip(), address.port());
      builder = NettyChannelBuilder.forAddress(resolved, credentials);
    }
    // Without a service config, gRPC repeats only the calls that no server has accepted, as after
    // a GOAWAY.
    builder.maxInboundMessageSize(MESSAGE_BYTES_MAX).disableServiceConfigLookUp();
    ManagedChannel channel = builder.executor(executor).build();
    return new NodeConnection(endpoint, channel, settings.tokens(), new HashSet<>());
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
