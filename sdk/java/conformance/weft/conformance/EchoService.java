package weft.conformance;

import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientInterceptors;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerServiceDefinition;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.MetadataUtils;
import io.grpc.stub.ServerCalls;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.util.Map;
import weft.EpochFence;

/** A gRPC service whose method Echo returns its raw request. */
final class EchoService implements MethodDescriptor.Marshaller<byte[]> {
  private final String name;

  EchoService(String name) {
    this.name = name;
  }

  Server serve(EpochFence fence) {
    ServerCalls.UnaryMethod<byte[], byte[]> echo =
        (request, responses) -> {
          responses.onNext(request);
          responses.onCompleted();
        };
    Server server =
        NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(
                ServerServiceDefinition.builder(name)
                    .addMethod(method(), ServerCalls.asyncUnaryCall(echo))
                    .build())
            .intercept(fence)
            .build();
    try {
      return server.start();
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  byte[] call(Channel channel, Json command) {
    Metadata headers = new Metadata();
    Map.of("key", "weft-key", "idempotency_key", "idempotency-key")
        .forEach((field, name) -> {
          if (command.has(field)) {
            headers.put(
                Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER), command.text(field));
          }
        });
    Channel keyed =
        ClientInterceptors.intercept(channel, MetadataUtils.newAttachHeadersInterceptor(headers));
    return ClientCalls.blockingUnaryCall(
        keyed, method(), CallOptions.DEFAULT, command.bytes("data"));
  }

  private MethodDescriptor<byte[], byte[]> method() {
    return MethodDescriptor.newBuilder(this, this)
        .setType(MethodDescriptor.MethodType.UNARY)
        .setFullMethodName(name + "/Echo")
        .build();
  }

  @Override
  public InputStream stream(byte[] value) {
    return new ByteArrayInputStream(value);
  }

  @Override
  public byte[] parse(InputStream stream) {
    try {
      return stream.readAllBytes();
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }
}
