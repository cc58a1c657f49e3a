package weft;

import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertThrows;

import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import io.grpc.stub.StreamObserver;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executors;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import weft.v1.ClusterGrpc;
import weft.v1.EventsGrpc;
import weft.v1.GetKeyRequest;
import weft.v1.GetKeyResponse;
import weft.v1.GetVersionRequest;
import weft.v1.OpenProducerRequest;
import weft.v1.OpenProducerResponse;
import weft.v1.PublishStreamRequest;
import weft.v1.PublishStreamResponse;
import weft.v1.SubscribeRequest;
import weft.v1.SubscribeResponse;
import weft.v1.Version;
import weft.v1.WatchMembersRequest;
import weft.v1.WatchMembersResponse;

/** A node on loopback whose event streams are driven by the test. */
final class ScriptedNode implements AutoCloseable {
  private static final Context.Key<String> TOKEN = Context.key("token");

  /** The node's end of a stream. */
  static final class Stream<Q, R> implements StreamObserver<Q> {
    final String token = TOKEN.get();
    private final BlockingQueue<Q> requests = new LinkedBlockingQueue<>();
    private final StreamObserver<R> responses;
    private final Q keepAlive;
    private final R heartbeat;
    private final CompletableFuture<Void> halfClosed = new CompletableFuture<>();

    /** Responds to each keep-alive with a heartbeat. */
    Stream(StreamObserver<R> responses, Q keepAlive, R heartbeat) {
      this.responses = responses;
      this.keepAlive = keepAlive;
      this.heartbeat = heartbeat;
    }

    /** Returns the next request that does not resize a subscription's window. */
    Q next() {
      Q request = take(requests);
      while (request instanceof SubscribeRequest frame && frame.hasWindow()) {
        request = take(requests);
      }
      return request;
    }

    Q nextOrWindow() {
      return take(requests);
    }

    synchronized void send(R response) {
      responses.onNext(response);
    }

    void awaitHalfClose() {
      halfClosed.join();
    }

    /** Ends the stream as soon as the client half-closes it. */
    void endAfterHalfClose() {
      halfClosed.thenRun(responses::onCompleted);
    }

    synchronized void fail(String code, String retry) {
      responses.onError(status(code, retry));
    }

    @Override
    public void onNext(Q request) {
      if (request.equals(keepAlive)) {
        send(heartbeat);
      } else {
        requests.add(request);
      }
    }

    @Override
    public void onError(Throwable cancelled) {}

    @Override
    public void onCompleted() {
      halfClosed.complete(null);
    }
  }

  final BlockingQueue<Stream<PublishStreamRequest, PublishStreamResponse>> publishers =
      new LinkedBlockingQueue<>();
  final BlockingQueue<Stream<SubscribeRequest, SubscribeResponse>> subscribers =
      new LinkedBlockingQueue<>();
  volatile int featureLevel = 6;
  volatile boolean isSilent;
  volatile boolean isTokenRevoked;

  /** Member watches that were opened with this token are rejected. */
  volatile String expiredToken = "";

  /** The token of the latest call. */
  volatile String lastToken;

  private final AtomicLong producerIds = new AtomicLong();
  private final ScheduledExecutorService timer = Executors.newSingleThreadScheduledExecutor();
  private final Server server;

  ScriptedNode() throws IOException {
    server =
        NettyServerBuilder.forAddress(new InetSocketAddress("127.0.0.1", 0))
            .addService(new Members())
            .addService(new Events())
            .intercept(new TokenRecorder())
            .build()
            .start();
  }

  String address() {
    return "127.0.0.1:" + server.getPort();
  }

  ClientBuilder client() {
    return new ClientBuilder(Map.of()).servers(address()).requestTimeout(Duration.ofSeconds(60));
  }

  @Override
  public void close() {
    timer.shutdownNow();
    server.shutdownNow();
  }

  static <T> T take(BlockingQueue<T> queue) {
    try {
      T element = queue.poll(60, TimeUnit.SECONDS);
      assertNotNull(element, "nothing arrived");
      return element;
    } catch (InterruptedException interrupted) {
      throw new AssertionError(interrupted);
    }
  }

  static WeftException failure(CompletableFuture<?> future) {
    return (WeftException) assertThrows(CompletionException.class, future::join).getCause();
  }

  private static RuntimeException status(String code, String retry) {
    Metadata trailers = new Metadata();
    trailers.put(Metadata.Key.of("weft-code", Metadata.ASCII_STRING_MARSHALLER), code);
    trailers.put(Metadata.Key.of("weft-retry", Metadata.ASCII_STRING_MARSHALLER), retry);
    return Status.UNKNOWN.withDescription("scripted").asRuntimeException(trailers);
  }

  private final class TokenRecorder implements ServerInterceptor {
    @Override
    public <Q, R> ServerCall.Listener<Q> interceptCall(
        ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
      String token = headers.get(Metadata.Key.of("weft-token", Metadata.ASCII_STRING_MARSHALLER));
      lastToken = token;
      return Contexts.interceptCall(Context.current().withValue(TOKEN, token), call, headers, next);
    }
  }

  private final class Members extends ClusterGrpc.ClusterImplBase {
    @Override
    public void getVersion(GetVersionRequest request, StreamObserver<Version> out) {
      out.onNext(Version.newBuilder().setVersion("0.6.0").setFeatureLevel(featureLevel).build());
      out.onCompleted();
    }

    @Override
    public void watchMembers(
        WatchMembersRequest request, StreamObserver<WatchMembersResponse> out) {
      String token = TOKEN.get();
      // The task ends when it throws, which it does once the stream is closed.
      Runnable heartbeat =
          () -> {
            if (isTokenRevoked || expiredToken.equals(token)) {
              out.onError(status("UNAUTHENTICATED", "NEVER"));
            } else if (!isSilent) {
              out.onNext(WatchMembersResponse.newBuilder().setHeartbeatMs(500).build());
            }
          };
      timer.scheduleWithFixedDelay(heartbeat, 0, 100, TimeUnit.MILLISECONDS);
    }
  }

  private final class Events extends EventsGrpc.EventsImplBase {
    @Override
    public void openProducer(
        OpenProducerRequest request, StreamObserver<OpenProducerResponse> out) {
      out.onNext(
          OpenProducerResponse.newBuilder().setProducerId(producerIds.incrementAndGet()).build());
      out.onCompleted();
    }

    @Override
    public void getKey(GetKeyRequest request, StreamObserver<GetKeyResponse> out) {
      out.onError(status("NOT_READY", "SAME"));
    }

    @Override
    public StreamObserver<PublishStreamRequest> publishStream(
        StreamObserver<PublishStreamResponse> out) {
      Stream<PublishStreamRequest, PublishStreamResponse> stream =
          new Stream<>(
              out, StreamMonitor.PUBLISH_KEEP_ALIVE, PublishStreamResponse.getDefaultInstance());
      publishers.add(stream);
      return stream;
    }

    @Override
    public StreamObserver<SubscribeRequest> subscribe(StreamObserver<SubscribeResponse> out) {
      SubscribeResponse heartbeat = SubscribeResponse.newBuilder().setHeartbeat(true).build();
      Stream<SubscribeRequest, SubscribeResponse> stream =
          new Stream<>(out, StreamMonitor.SUBSCRIBE_KEEP_ALIVE, heartbeat);
      subscribers.add(stream);
      return stream;
    }
  }
}
