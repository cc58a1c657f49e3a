package weft;

import io.grpc.CallOptions;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import java.net.InetSocketAddress;

/** A gRPC channel to one node, which adds the token to each call. */
record NodeConnection(ServerAddress address, ManagedChannel channel, TokenSource tokens) {
  private static final int MESSAGE_BYTES_MAX = 64 << 20;

  /** Creates the channel. This can block, to load TLS libraries or to resolve a name. */
  static NodeConnection create(ServerAddress address, ClientSettings settings) {
    NettyChannelBuilder builder;
    if (ServerAddress.isUriHost(address.host())) {
      builder =
          NettyChannelBuilder.forAddress(address.host(), address.port(), settings.credentials());
    } else {
      InetSocketAddress resolved = new InetSocketAddress(address.host(), address.port());
      builder = NettyChannelBuilder.forAddress(resolved, settings.credentials());
    }
    builder.maxInboundMessageSize(MESSAGE_BYTES_MAX).disableRetry().disableServiceConfigLookUp();
    return new NodeConnection(address, builder.build(), settings.tokens());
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
