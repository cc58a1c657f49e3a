package weft;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.netty.shaded.io.grpc.netty.NettyChannelBuilder;
import io.grpc.stub.MetadataUtils;
import java.net.InetSocketAddress;

/** A gRPC channel to one node, which adds the token to each call. */
record NodeConnection(ServerAddress address, ManagedChannel channel) {
  private static final int MESSAGE_BYTES_MAX = 64 << 20;
  private static final Metadata.Key<String> TOKEN =
      Metadata.Key.of("weft-token", Metadata.ASCII_STRING_MARSHALLER);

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
    if (!settings.token().isEmpty()) {
      Metadata headers = new Metadata();
      headers.put(TOKEN, settings.token());
      builder.intercept(MetadataUtils.newAttachHeadersInterceptor(headers));
    }
    return new NodeConnection(address, builder.build());
  }

  /** Creates a call of the SDK, which no gRPC context of the application can cancel. */
  <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    Context previous = Context.ROOT.attach();
    try {
      return channel.newCall(method, options);
    } finally {
      Context.ROOT.detach(previous);
    }
  }
}
