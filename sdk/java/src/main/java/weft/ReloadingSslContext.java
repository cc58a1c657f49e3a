package weft;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import io.grpc.netty.shaded.io.grpc.netty.GrpcSslContexts;
import io.grpc.netty.shaded.io.grpc.netty.NettySslContextChannelCredentials;
import io.grpc.netty.shaded.io.netty.buffer.ByteBufAllocator;
import io.grpc.netty.shaded.io.netty.handler.ssl.ApplicationProtocolNegotiator;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContext;
import io.grpc.netty.shaded.io.netty.handler.ssl.SslContextBuilder;
import java.io.ByteArrayInputStream;
import java.io.UncheckedIOException;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.net.ssl.SSLEngine;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLSessionContext;

/** Uses the current TLS files for the connections that a channel opens by itself after a GOAWAY. */
final class ReloadingSslContext extends SslContext {
  private final TlsFiles files;
  private final SslContext first;
  private final AtomicBoolean isFirstUsed = new AtomicBoolean();

  private ReloadingSslContext(TlsFiles files) {
    this.files = files;
    first = load();
  }

  /** Returns the credentials of one channel. */
  static ChannelCredentials credentials(TlsFiles files) {
    return NettySslContextChannelCredentials.create(new ReloadingSslContext(files));
  }

  private SslContext load() {
    TlsChannelCredentials pems = (TlsChannelCredentials) files.get();
    SslContextBuilder builder = GrpcSslContexts.forClient();
    if (pems.getRootCertificates() != null) {
      builder.trustManager(new ByteArrayInputStream(pems.getRootCertificates()));
    }
    if (pems.getPrivateKey() != null) {
      builder.keyManager(
          new ByteArrayInputStream(pems.getCertificateChain()),
          new ByteArrayInputStream(pems.getPrivateKey()));
    }
    try {
      return builder.build();
    } catch (SSLException error) {
      throw new UncheckedIOException(error);
    }
  }

  private SslContext forHandshake() {
    return isFirstUsed.getAndSet(true) ? load() : first;
  }

  @Override
  public SSLEngine newEngine(ByteBufAllocator allocator) {
    return forHandshake().newEngine(allocator);
  }

  @Override
  public SSLEngine newEngine(ByteBufAllocator allocator, String host, int port) {
    return forHandshake().newEngine(allocator, host, port);
  }

  @Override
  public boolean isClient() {
    return true;
  }

  @Override
  public List<String> cipherSuites() {
    return first.cipherSuites();
  }

  @Override
  @SuppressWarnings("deprecation")
  public ApplicationProtocolNegotiator applicationProtocolNegotiator() {
    return first.applicationProtocolNegotiator();
  }

  @Override
  public SSLSessionContext sessionContext() {
    return first.sessionContext();
  }
}
