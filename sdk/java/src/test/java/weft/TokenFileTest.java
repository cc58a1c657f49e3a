package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static weft.ScriptedNode.failure;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;
import weft.WeftException.Code;
import weft.v1.ErrorCode;
import weft.v1.EventsGrpc;
import weft.v1.OpenProducerRequest;
import weft.v1.PublishAnswer;
import weft.v1.PublishStreamRequest;
import weft.v1.PublishStreamResponse;
import weft.v1.Retry;

public class TokenFileTest {
  /** Longer than the time for which the client caches the file. */
  private static final int REREAD_WAIT_MS = 1100;

  private static final WeftEvent EVENT = WeftEvent.of("key", "data");

  @TempDir private Path directory;

  private ScriptedNode node;
  private Path file;
  private WeftClient client;

  @BeforeEach
  public void start() throws IOException {
    node = new ScriptedNode();
    file = Files.writeString(directory.resolve("token"), "weft_first\n");
  }

  @AfterEach
  public void stop() {
    if (client != null) {
      client.close();
    }
    node.close();
  }

  private ClientBuilder builder() {
    return new ClientBuilder(Map.of("WEFT_TOKEN_FILE", file.toString()))
        .servers(node.address())
        .requestTimeout(Duration.ofSeconds(60))
        .closeTimeout(Duration.ZERO);
  }

  /** Calls the node through a stub, and returns the token that the node received. */
  private String sentToken() {
    EventsGrpc.newBlockingStub(client.channel())
        .openProducer(OpenProducerRequest.getDefaultInstance());
    return node.lastToken;
  }

  /** Expires the first token, and waits until the client has noticed. */
  private void expireFirstToken() throws InterruptedException {
    NodeConnection before = client.connections.current();
    node.expiredToken = "weft_first";
    while (client.connections.current() == before) {
      Thread.sleep(5);
    }
  }

  @Test
  public void callsUseARotatedToken() throws Exception {
    client = builder().connect();
    Files.writeString(file, "weft_second");
    Thread.sleep(REREAD_WAIT_MS);
    assertEquals("weft_second", sentToken());
  }

  @Test
  public void theOptionOverridesTheEnvironmentAndFollowsItsFile() throws Exception {
    ClientBuilder builder = new ClientBuilder(Map.of("WEFT_TOKEN", "weft_env")).tokenFile(file);
    TokenSource tokens = builder.settings().tokens();
    assertEquals("weft_first", tokens.current());
    Files.writeString(file, "weft_second");
    Thread.sleep(REREAD_WAIT_MS);
    assertEquals("weft_second", tokens.current());
    assertEquals("weft_own", builder.token("weft_own").settings().tokens().current());
  }

  @Test
  public void reconnectsWithTheNewTokenWhenTheOldOneExpires() throws Exception {
    client = builder().connect();
    Files.writeString(file, "weft_second");
    expireFirstToken();
    assertEquals("weft_second", sentToken());
  }

  @Test
  public void keepsThePreviousTokenWhileTheFileIsUnusable() throws Exception {
    client = builder().connect();
    Files.delete(file);
    for (String next : List.of("", "secret", "weft_second")) {
      Thread.sleep(REREAD_WAIT_MS);
      assertEquals("weft_first", sentToken());
      Files.writeString(file, next);
    }
    Thread.sleep(REREAD_WAIT_MS);
    assertEquals("weft_second", sentToken());
  }

  @Test
  public void waitsForAFileThatIsMissingWhenItsTokenExpires() throws Exception {
    client = builder().connect();
    Files.delete(file);
    expireFirstToken();
    Files.writeString(file, "weft_second");
    assertEquals("weft_second", sentToken());
  }

  @Test
  public void aRejectedTokenIsFinalIfTheFileIsUnchanged() throws Exception {
    client = builder().connect();
    expireFirstToken();
    assertEquals(Code.UNAUTHENTICATED, failure(client.publish("orders", EVENT)).code());
  }

  @Test
  public void aRejectedTokenIsFinalIfTheFileStaysMissing() throws Exception {
    client = builder().connect();
    Files.delete(file);
    expireFirstToken();
    assertEquals(Code.UNAUTHENTICATED, failure(client.publish("orders", EVENT)).code());
  }

  @Test
  public void aProducerResendsAfterItsStreamIsRejected() throws Exception {
    publishAcrossRotation(true);
  }

  @Test
  public void aProducerResendsAfterItsBatchIsRejected() throws Exception {
    publishAcrossRotation(false);
  }

  private void publishAcrossRotation(boolean rejectsStream) throws Exception {
    client = builder().connect();
    CompletableFuture<PublishReceipt> published = client.publish("orders", EVENT);
    for (String token : List.of("weft_first", "weft_second")) {
      while (node.publishers.isEmpty() && !published.isDone()) {
        Thread.sleep(5);
      }
      assertFalse(published.isDone(), published.toString());
      ScriptedNode.Stream<PublishStreamRequest, PublishStreamResponse> stream =
          ScriptedNode.take(node.publishers);
      assertEquals(token, stream.token);
      stream.next();
      PublishStreamResponse.Builder opened = PublishStreamResponse.newBuilder();
      opened.getOpenedBuilder().getTopicBuilder().setId(7).setPartitions(1).setEventBytesMax(100);
      stream.send(opened.build());
      long requestId = stream.next().getBatches().getBatches(0).getRequestId();

      Files.writeString(file, "weft_second");
      PublishAnswer.Builder answer = PublishAnswer.newBuilder().setRequestId(requestId);
      if (token.equals("weft_second")) {
        answer.getReceiptBuilder().setOffset(4);
      } else if (rejectsStream) {
        stream.fail("UNAUTHENTICATED", "NEVER");
        continue;
      } else {
        answer.getErrorBuilder().setCode(ErrorCode.ERROR_CODE_UNAUTHENTICATED);
        answer.getErrorBuilder().setRetry(Retry.RETRY_NEVER);
      }
      stream.send(PublishStreamResponse.newBuilder().addAnswers(answer).build());
    }
    assertEquals(4, published.join().offset().orElseThrow());
  }

  @Test
  public void ignoresWhitespaceAndAByteOrderMark() throws IOException {
    Files.writeString(file, "\uFEFF weft_first\r\n");
    builder().connect().close();
    assertEquals("weft_first", node.lastToken);
  }

  @Test
  public void reportsThePathOfAnUnusableFileButNotItsContent() throws IOException {
    Files.writeString(file, "secret");
    assertConnectFails("is invalid");
    Files.writeString(file, "\n");
    assertConnectFails("is empty");
    Files.writeString(file, "weft_secret", StandardCharsets.UTF_16);
    assertConnectFails("is not valid UTF-8");
    Files.delete(file);
    assertConnectFails("cannot be read");
  }

  private void assertConnectFails(String problem) {
    WeftException error = assertThrows(WeftException.class, builder()::connect);
    assertEquals(Code.INVALID_ARGUMENT, error.code());
    assertTrue(error.getMessage().contains(file + " " + problem), error.getMessage());
    assertFalse(error.getMessage().contains("secret"));
  }
}
