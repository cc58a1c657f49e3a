package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertNotSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static weft.ScriptedNode.failure;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import weft.WeftException.Code;
import weft.v1.ErrorCode;
import weft.v1.EventBatch;
import weft.v1.Handled;
import weft.v1.PublishAnswer;
import weft.v1.PublishOpen;
import weft.v1.PublishStreamRequest;
import weft.v1.PublishStreamResponse;

public class ProducerTest {
  private static final WeftEvent EVENT = WeftEvent.of("key", "data");
  private static final weft.v1.Error RETRY_SAME =
      weft.v1.Error.newBuilder().setRetry(weft.v1.Retry.RETRY_SAME).build();

  private ScriptedNode node;
  private WeftClient client;
  private ScriptedNode.Stream<PublishStreamRequest, PublishStreamResponse> stream;

  @BeforeEach
  public void connect() throws IOException {
    node = new ScriptedNode();
    client = node.client().connect();
  }

  @AfterEach
  public void disconnect() {
    client.close();
    node.close();
  }

  private PublishOpen accept(ScriptedNode from) {
    stream = ScriptedNode.take(from.publishers);
    PublishOpen open = stream.next().getOpen();
    PublishStreamResponse.Builder response = PublishStreamResponse.newBuilder();
    response.getOpenedBuilder().getTopicBuilder().setId(7).setPartitions(1).setEventBytesMax(100);
    stream.send(response.build());
    return open;
  }

  private EventBatch nextBatch() {
    return stream.next().getBatches().getBatches(0);
  }

  private static PublishAnswer.Builder receipt(long offset) {
    PublishAnswer.Builder answer = PublishAnswer.newBuilder();
    answer.getReceiptBuilder().setOffset(offset);
    return answer;
  }

  private static PublishAnswer.Builder error(ErrorCode code) {
    return PublishAnswer.newBuilder().setError(weft.v1.Error.newBuilder().setCode(code));
  }

  private void answer(EventBatch batch, PublishAnswer.Builder answer) {
    if (answer.hasReceipt()) {
      answer.getReceiptBuilder().setPartition(batch.getPartition());
    }
    stream.send(
        PublishStreamResponse.newBuilder()
            .addAnswers(answer.setRequestId(batch.getRequestId()))
            .build());
  }

  @Test
  public void aCallbackCanWaitForALaterReceiptOfItsBatch() {
    CompletableFuture<PublishReceipt> first = client.publish("orders", EVENT);
    CompletableFuture<Long> second =
        client.publish("orders", EVENT).thenApply(receipt -> receipt.offset().orElseThrow());
    CompletableFuture<Long> nested = first.thenApply(_ -> second.join());
    accept(node);
    answer(nextBatch(), receipt(40));
    assertEquals(41, nested.join().longValue());
  }

  @Test
  public void leavesANodeThatIsNotReady() {
    NodeConnection first = client.connections.current();
    CompletableFuture<PublishReceipt> published = client.publish("orders", EVENT);
    accept(node);
    answer(nextBatch(), error(ErrorCode.ERROR_CODE_NOT_READY).mergeError(RETRY_SAME));
    accept(node);
    answer(nextBatch(), receipt(0));
    published.join();
    assertNotSame(first, client.connections.current());
  }

  @Test
  public void onlyNewEventsUseAddedPartitions() {
    WeftEvent event = WeftEvent.of("NA", "data");
    CompletableFuture<PublishReceipt> before = client.publish("orders", event);
    assertTrue(accept(node).getFollowsPartitions());
    EventBatch inFlight = nextBatch();
    PublishStreamResponse.Builder grown = PublishStreamResponse.newBuilder();
    grown.getOpenedBuilder().getTopicBuilder().setId(7).setPartitions(64).setEventBytesMax(100);
    stream.send(grown.build());
    answer(inFlight, error(ErrorCode.ERROR_CODE_NOT_READY).mergeError(RETRY_SAME));

    assertEquals(64, accept(node).getKnownPartitions());
    answer(nextBatch(), receipt(0));
    assertEquals(0, before.join().partition());
    CompletableFuture<PublishReceipt> after = client.publish("orders", event);
    answer(nextBatch(), receipt(0));
    assertEquals(29, after.join().partition());
  }

  @Test
  public void producersShareAStreamAndCloseAlone() {
    WeftProducer leaving = client.producer("orders").linger(Duration.ofMinutes(1)).build();
    WeftProducer staying = client.producer("orders").linger(Duration.ofMinutes(1)).build();
    List<CompletableFuture<PublishReceipt>> sent =
        List.of(leaving.publish(EVENT), staying.publish(EVENT));
    accept(node);
    EventBatch first = nextBatch();
    assertEquals(2, first.getEventsCount());
    List<CompletableFuture<PublishReceipt>> unsent =
        List.of(leaving.publish(EVENT), staying.publish(EVENT));
    assertThrows(WeftException.class, () -> leaving.closeWithin(Duration.ofMillis(1)));
    assertEquals(Code.OUTCOME_UNKNOWN, failure(sent.get(0)).code());
    assertEquals(Code.CLOSED, failure(unsent.get(0)).code());

    answer(first, receipt(10));
    EventBatch second = nextBatch();
    assertEquals(List.of(2L, 1), List.of(second.getFirstSequence(), second.getEventsCount()));
    answer(second, receipt(12));
    assertEquals(11, sent.get(1).join().offset().orElseThrow());
    assertEquals(12, unsent.get(1).join().offset().orElseThrow());
  }

  @Test
  public void rejectedEventsDoNotAffectTheirNeighbors() {
    List<CompletableFuture<PublishReceipt>> results = new ArrayList<>();
    for (WeftEvent event : List.of(EVENT, EVENT, WeftEvent.of("key", new byte[101]), EVENT)) {
      results.add(client.publish("orders", event));
    }
    accept(node);
    PublishAnswer.Builder answer = receipt(40);
    answer
        .addRejectedBuilder()
        .setIndex(1)
        .getErrorBuilder()
        .setCode(ErrorCode.ERROR_CODE_SCHEMA_MISMATCH);
    Handled outcome =
        answer.getReceiptBuilder().addHandledBuilder().setEvent(1).setGroup("billing").build();
    answer(nextBatch(), answer);

    assertEquals(40, results.get(0).join().offset().orElseThrow());
    assertEquals(List.of(), results.get(0).join().handled());
    assertEquals(Code.SCHEMA_MISMATCH, failure(results.get(1)).code());
    assertEquals(Code.TOO_LARGE, failure(results.get(2)).code());
    assertEquals(41, results.get(3).join().offset().orElseThrow());
    assertEquals(List.of(outcome), results.get(3).join().handled());
  }

  @Test
  public void resendsOnTheNextSeedWhenANodeIsSilent() throws IOException {
    try (ScriptedNode other = new ScriptedNode();
        WeftClient both = node.client().servers(node.address(), other.address()).connect()) {
      boolean isOnNode =
          both.connections.current().endpoint().address().toString().equals(node.address());
      ScriptedNode first = isOnNode ? node : other;
      ScriptedNode second = isOnNode ? other : node;
      CompletableFuture<PublishReceipt> result = both.publish("orders", EVENT);
      PublishOpen open = accept(first);
      EventBatch batch = nextBatch();
      first.isSilent = true;

      assertEquals(open.toBuilder().setTopicId(7).setKnownPartitions(1).build(), accept(second));
      EventBatch again = nextBatch();
      assertEquals(batch, again.toBuilder().setRequestId(batch.getRequestId()).build());
      answer(again, receipt(3));
      assertEquals(3, result.join().offset().orElseThrow());
    }
  }

  @Test
  public void usesPartitionsThatTheTopicGains() {
    CompletableFuture<PublishReceipt> before = client.publish("orders", WeftEvent.of("NA", ""));
    accept(node);
    EventBatch inFlight = nextBatch();
    PublishStreamResponse.Builder grown = PublishStreamResponse.newBuilder();
    grown.getOpenedBuilder().getTopicBuilder().setId(7).setPartitions(64).setEventBytesMax(100);
    stream.send(grown.build());
    answer(inFlight, receipt(7));
    assertEquals(0, before.join().partition());

    CompletableFuture<PublishReceipt> after = client.publish("orders", WeftEvent.of("NA", ""));
    answer(nextBatch(), receipt(0));
    assertEquals(29, after.join().partition());
  }

  @Test
  public void timeoutsReportWhetherTheEventMayBeStored() {
    Duration brief = Duration.ofMillis(50);
    WeftProducer producer = client.producer("orders").bufferBytes(1).build();
    WeftException unanswered = failure(producer.publishWithin(EVENT, brief));
    assertEquals(Code.DEADLINE, unanswered.code());
    assertEquals(WeftException.RetryClass.IF_IDEMPOTENT, unanswered.retry());
    WeftException unbuffered = failure(producer.publishWithin(EVENT, brief));
    assertEquals(Code.DEADLINE, unbuffered.code());
    assertEquals(WeftException.RetryClass.SAME, unbuffered.retry());

    assertEquals(Code.DEADLINE, failure(client.flushWithin(brief)).code());
    assertEquals(
        Code.DEADLINE,
        failure(client.keyValue("flags").withTimeout(brief).put("a", new byte[0])).code());
    assertEquals(
        Code.DEADLINE, assertThrows(WeftException.class, () -> client.closeWithin(brief)).code());
  }

  @Test
  public void aFinalErrorEndsOnlyTheSession() {
    CompletableFuture<PublishReceipt> first = client.publish("orders", EVENT);
    PublishOpen open = accept(node);
    answer(nextBatch(), error(ErrorCode.ERROR_CODE_UNKNOWN_TOPIC));
    assertEquals(Code.UNKNOWN_TOPIC, failure(first).code());

    CompletableFuture<PublishReceipt> second = client.publish("orders", EVENT);
    PublishOpen reopened = accept(node);
    assertNotEquals(open.getProducerId(), reopened.getProducerId());
    assertEquals(0, reopened.getTopicId());
    answer(nextBatch(), receipt(0));
    assertEquals(0, second.join().offset().orElseThrow());
  }

  @Test
  public void fencingEndsANamedProducer() {
    WeftProducer producer = client.producer("orders").name("till").build();
    CompletableFuture<PublishReceipt> first = producer.publish(EVENT);
    accept(node);
    answer(nextBatch(), error(ErrorCode.ERROR_CODE_PRODUCER_FENCED));
    assertEquals(Code.PRODUCER_FENCED, failure(first).code());
    assertEquals(Code.PRODUCER_FENCED, failure(producer.publish(EVENT)).code());
  }

  @Test
  public void aCallbackCanFlushAndRunsOffTheEventLoop() {
    CompletableFuture<String> thread =
        client
            .publish("orders", EVENT)
            .thenRun(() -> client.flush().join())
            .thenApply(_ -> Thread.currentThread().getName());
    accept(node);
    answer(nextBatch(), receipt(0));
    assertFalse(thread.join().matches("weft-event-loop|grpc-.*"), thread.join());
  }

  @Test
  public void blocksAtTheBufferLimitWhileTheClusterIsDown() throws InterruptedException {
    WeftClient impatient = node.client().closeTimeout(Duration.ZERO).connect();
    WeftProducer producer = impatient.producer("orders").bufferBytes(10 * 1260).build();
    node.close();
    AtomicInteger accepted = new AtomicInteger();
    Thread publisher =
        new Thread(() -> {
          while (!producer.publish(WeftEvent.of("", new byte[1000])).isDone()) {
            accepted.incrementAndGet();
          }
        });
    publisher.start();
    while (accepted.get() < 10 || publisher.getState() != Thread.State.WAITING) {
      Thread.sleep(5);
    }
    assertEquals(10, accepted.get());
    assertThrows(WeftException.class, impatient::close);
    publisher.join();
  }

  @Test
  public void failsAfterTheDeliveryTimeout() {
    WeftProducer producer =
        client.producer("orders").deliveryTimeout(Duration.ofMillis(100)).build();
    node.close();
    assertEquals(WeftException.RetryClass.SAME, failure(producer.publish(EVENT)).retry());
  }

  @Test
  public void aRevokedTokenFailsLaterOperations() {
    node.isTokenRevoked = true;
    while (client.connections.current() != null) {
      Thread.yield();
    }
    assertEquals(Code.UNAUTHENTICATED, failure(client.publish("orders", EVENT)).code());
  }

  @Test
  public void rejectsAClusterBelowLevel6() {
    node.featureLevel = 5;
    WeftException error = assertThrows(WeftException.class, node.client()::connect);
    assertEquals(Code.FEATURE_LEVEL, error.code());
    assertTrue(error.getMessage().contains("0.6.0 at feature level 5"), error.getMessage());
  }
}
