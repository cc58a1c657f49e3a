package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotSame;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static weft.ScriptedNode.failure;
import static weft.ScriptedNode.take;

import io.grpc.ChannelCredentials;
import io.grpc.Metadata;
import io.grpc.Status;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardCopyOption;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import weft.WeftException.Code;
import weft.v1.EventsGrpc;
import weft.v1.GetKeyRequest;
import weft.v1.SubscribeResponse;

public class RecoveryTest {
  private static final ServerAddress A = ServerAddress.parse("a:1");
  private static final ServerAddress B = ServerAddress.parse("b:1");
  private static final ServerAddress C = ServerAddress.parse("c:1");

  @TempDir private Path directory;

  private ScriptedNode node;

  @BeforeEach
  public void start() throws IOException {
    node = new ScriptedNode();
  }

  @AfterEach
  public void stop() {
    node.close();
  }

  @Test
  public void triesEveryAddressOfAName() throws IOException {
    InetAddress frozenIp = InetAddress.getByAddress("weft.test", new byte[] {127, 0, 0, 2});
    InetAddress healthyIp = InetAddress.getByAddress("weft.test", new byte[] {127, 0, 0, 1});
    int port = ServerAddress.parse(node.address()).port();
    // The kernel accepts connections for a stopped process, and nothing responds to them.
    try (ServerSocket frozen = new ServerSocket(port, 8, frozenIp)) {
      AtomicInteger lookups = new AtomicInteger();
      ClientBuilder builder = node.client().servers("weft.test:" + frozen.getLocalPort());
      builder.resolver =
          _ ->
              lookups.getAndIncrement() == 0
                  ? new InetAddress[] {frozenIp}
                  : new InetAddress[] {frozenIp, healthyIp};
      try (WeftClient client = builder.connect()) {
        assertEquals(healthyIp, client.connections.current().endpoint().ip());
        assertEquals("weft.test:" + port, client.connections.current().channel().authority());
      }
    }
  }

  @Test
  public void leavesANodeThatRejectsALookupOrACallAsNotReady() {
    assertReconnects(client -> client.keyValue("orders").get("key"));
    assertReconnects(
        client ->
            EventsGrpc.newFutureStub(client.channel()).getKey(GetKeyRequest.getDefaultInstance()));
  }

  private void assertReconnects(Consumer<WeftClient> operation) {
    BlockingQueue<WeftException> reasons = new LinkedBlockingQueue<>();
    ClientBuilder builder =
        node.client().onStateChange((_, error) -> Optional.ofNullable(error).map(reasons::add));
    try (WeftClient client = builder.connect()) {
      operation.accept(client);
      assertEquals(Code.NOT_READY, take(reasons).code());
    }
  }

  @Test
  public void aLookupThatHangsDoesNotBlockTheNextAttempt() {
    CompletableFuture<InetAddress[]> hanging = new CompletableFuture<>();
    AtomicInteger lookups = new AtomicInteger();
    ClientBuilder builder = node.client();
    builder.resolver =
        host -> lookups.getAndIncrement() == 0 ? hanging.join() : InetAddress.getAllByName(host);
    try (WeftClient client = builder.connect()) {
      assertEquals(ConnectionState.CONNECTED, client.state());
    } finally {
      hanging.cancel(false);
    }
  }

  @Test
  public void shufflesSeedsAndTriesTheLostOneLast() {
    ServerAddress member = ServerAddress.parse("d:1");
    Set<List<ServerAddress>> orders = new HashSet<>();
    for (int count = 0; count < 200; count++) {
      ConnectionRound round =
          new ConnectionRound(List.of(A, B, C), List.of(member), new Endpoint(A, null));
      orders.add(List.copyOf(round.untried));
    }
    assertEquals(Set.of(List.of(B, C, member, A), List.of(C, B, member, A)), orders);
  }

  @Test
  public void oneBadCertificateFailsCallsOnlyIfNoOtherSeedCanReturn() {
    WeftException bad = Errors.permanent(Code.TLS, "bad certificate");
    WeftException down = Errors.unreachable("connection refused");
    assertSame(bad, rejection(null, bad, down));
    assertSame(bad, rejection(new Endpoint(B, null), bad, bad));
    assertNull(rejection(new Endpoint(B, null), bad, down));
  }

  private static WeftException rejection(Endpoint lost, WeftException first, WeftException second) {
    ConnectionRound round = new ConnectionRound(List.of(A, B), List.of(), lost);
    round.onFailure(A, first);
    round.onFailure(B, second);
    return round.rejection();
  }

  @Test
  public void recoversFromARejectedTokenAndReportsItsStates() throws IOException {
    Path token = Files.writeString(directory.resolve("token"), "weft_first");
    BlockingQueue<String> states = new LinkedBlockingQueue<>();
    WeftClient client =
        node.client()
            .tokenFile(token)
            .closeTimeout(Duration.ZERO)
            .onStateChange((state, cause) -> {
              states.add(state + (cause == null ? "" : " " + cause.code()));
              throw new IllegalStateException("the next change must still be reported");
            })
            .connect();
    CompletableFuture<GroupConsumer> opening =
        CompletableFuture.supplyAsync(() -> client.consumer("orders", "billing").start(_ -> {}));
    var stream = take(node.subscribers);
    SubscribeResponse.Builder opened = SubscribeResponse.newBuilder();
    opened.getOpenedBuilder().setAckDeadlineMs(3_600_000);
    stream.send(opened.build());
    opening.join();
    assertEquals("CONNECTED", take(states));

    node.expiredToken = "weft_first";
    assertEquals("RECONNECTING UNAUTHENTICATED", take(states));
    stream.fail("UNAUTHENTICATED", "NEVER");
    assertEquals(Code.UNAUTHENTICATED, failure(client.keyValue("flags").get("a")).code());
    assertEquals(ConnectionState.RECONNECTING, client.state());

    Files.writeString(token, "weft_second");
    assertEquals("CONNECTED", take(states));
    assertEquals("weft_second", take(node.subscribers).token);
    client.close();
    assertEquals("CLOSED", take(states));
  }

  @Test
  public void readsRenewedTlsFilesOnlyWhenTheyMatch() throws Exception {
    weftCa("init", "--for-clients");
    weftCa("issue", "old", "--dns", "old.test");
    weftCa("issue", "new", "--dns", "new.test");
    Path certificate = directory.resolve("old.pem");
    Path key = directory.resolve("old.key");
    TlsFiles files = new TlsFiles(directory.resolve("ca.pem"), certificate, key);
    ChannelCredentials before = files.get();

    Files.copy(directory.resolve("new.pem"), certificate, StandardCopyOption.REPLACE_EXISTING);
    assertSame(before, files.get());
    WeftException mismatch =
        assertThrows(WeftException.class, () -> new TlsFiles(null, certificate, key));
    assertTrue(mismatch.getMessage().contains("is not the key of"), mismatch.getMessage());
    String renewed = Files.readString(directory.resolve("new.key"));
    Files.writeString(key, renewed.substring(0, renewed.length() / 2));
    assertSame(before, files.get());
    Files.writeString(key, "\uFEFF" + renewed.replace("\n", "\r\n"));
    assertNotSame(before, files.get());
  }

  private void weftCa(String... arguments) throws IOException, InterruptedException {
    List<String> command =
        new ArrayList<>(List.of(System.getenv().getOrDefault("WEFT_BIN", "weft"), "ca"));
    command.addAll(List.of(arguments));
    command.addAll(List.of("--dir", directory.toString()));
    assertEquals(0, new ProcessBuilder(command).start().waitFor());
  }

  @Test
  public void aClassLoadingErrorIsNotANetworkError() {
    Status status = Status.UNAVAILABLE.withCause(new IOException(new NoSuchMethodError("gone")));
    assertEquals(Code.FAILED_PRECONDITION, Errors.fromStatus(status, new Metadata()).code());

    ClientBuilder builder = node.client();
    builder.resolver =
        _ -> {
          throw new NoClassDefFoundError("missing/Library");
        };
    WeftException error = assertThrows(WeftException.class, builder::connect);
    assertEquals(Code.FAILED_PRECONDITION, error.code());
    assertTrue(error.getMessage().contains("missing/Library"), error.getMessage());
  }

  @Test
  public void applicationCodeRunsWithTheClassLoaderOfConnect() throws IOException {
    ClassLoader previous = Thread.currentThread().getContextClassLoader();
    try (URLClassLoader application = new URLClassLoader(new URL[0])) {
      Thread.currentThread().setContextClassLoader(application);
      try (WeftClient client = node.client().connect()) {
        Thread.currentThread().setContextClassLoader(previous);
        EventLoop loop = client.connections.loop;
        for (var pool : List.of(loop.callbacks, loop.workers)) {
          assertSame(
              application,
              CompletableFuture.supplyAsync(
                      () -> Thread.currentThread().getContextClassLoader(), pool)
                  .join());
        }
      }
    }
  }
}
