package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static weft.ScriptedNode.failure;
import static weft.ScriptedNode.take;

import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.function.BiConsumer;
import java.util.function.Supplier;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import weft.DeliveryTable.BatchLimits;
import weft.DeliveryTable.HandlerCall;
import weft.WeftException.Code;
import weft.v1.AckAnswer;
import weft.v1.AckFrame;
import weft.v1.Delivery;
import weft.v1.NackFrame;
import weft.v1.OffsetRange;
import weft.v1.SubscribeOpen;
import weft.v1.SubscribeRequest;
import weft.v1.SubscribeResponse;

public class SubscriberTest {
  private final BlockingQueue<String> steps = new LinkedBlockingQueue<>();
  private ScriptedNode node;
  private WeftClient client;
  private ScriptedNode.Stream<SubscribeRequest, SubscribeResponse> stream;

  @BeforeEach
  public void connect() throws IOException {
    node = new ScriptedNode();
    client = node.client().connect();
  }

  @AfterEach
  public void disconnect() {
    if (stream != null) {
      stream.endAfterHalfClose();
    }
    client.close();
    node.close();
  }

  private SubscribeOpen accept() {
    stream = take(node.subscribers);
    SubscribeOpen open = stream.next().getOpen();
    SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
    response.getOpenedBuilder().setAckDeadlineMs(3_600_000).putOffsets(0, 5).putOffsets(1, 9);
    response.getOpenedBuilder().getTopicBuilder().setId(7);
    stream.send(response.build());
    return open;
  }

  private <T> T open(Supplier<T> subscription) {
    CompletableFuture<T> opening = CompletableFuture.supplyAsync(subscription);
    accept();
    return opening.join();
  }

  private ConsumerBuilder consumer() {
    ConsumerBuilder builder = client.consumer("orders", "billing");
    builder.waitNanosMax = Duration.ofHours(1).toNanos();
    return builder;
  }

  /** Delivers one event per key, with offsets from 0. */
  private void deliver(long epoch, String... keys) {
    deliverFrom(0, epoch, keys);
  }

  private void deliverFrom(long firstOffset, long epoch, String... keys) {
    SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
    for (int index = 0; index < keys.length; index++) {
      response
          .getDeliveriesBuilder()
          .addDeliveriesBuilder()
          .setOffset(firstOffset + index)
          .setEpoch(epoch)
          .setDispatch(2)
          .setEvent(WeftEvent.of(keys[index], "epoch " + epoch).proto().toByteString());
    }
    stream.send(response.build());
  }

  private static List<OffsetRange> range(long epoch, long first, long last) {
    return List.of(
        OffsetRange.newBuilder()
            .setEpoch(epoch)
            .setDispatch(2)
            .setFirst(first)
            .setLast(last)
            .build());
  }

  private void awaitClosedWindow() {
    SubscribeRequest request;
    do {
      request = stream.nextOrWindow();
      assertTrue(request.hasWindow(), request.toString());
    } while (request.getWindow() > 0);
  }

  private AckFrame confirmAck() {
    AckFrame ack = stream.next().getAck();
    stream.send(
        SubscribeResponse.newBuilder()
            .setAck(AckAnswer.newBuilder().setRequestId(ack.getRequestId()))
            .build());
    return ack;
  }

  @Test
  public void returningAcksAndThrowingNacks() {
    DeliveryHandler handler =
        delivery -> {
          if (delivery.event().key().equals("bad")) {
            throw new AssertionError("out of beans");
          }
        };
    open(() -> consumer().start(handler));
    deliver(1, "bad", "good");
    NackFrame nack = stream.next().getNack();
    String reason = "AssertionError: out of beans \\(SubscriberTest.java:\\d+ in .+\\)";
    assertTrue(nack.getReason().matches(reason), nack.getReason());
    assertEquals(range(1, 0, 0), nack.getRangesList());
    assertEquals(range(1, 1, 1), confirmAck().getRangesList());
  }

  @Test
  public void aHungHandlerIsReplacedBlocksOnlyItsEventAndFailsItAgain() {
    CompletableFuture<Void> mayReturn = new CompletableFuture<>();
    DeliveryHandler handler =
        delivery -> {
          steps.add("offset " + delivery.offset());
          if (delivery.offset() == 0) {
            mayReturn.join();
          }
        };
    open(() -> consumer().handlerTimeout(Duration.ofMillis(500)).start(handler));
    deliver(1, "a");
    assertEquals("offset 0", take(steps));
    String reason = stream.next().getNack().getReason();
    assertTrue(reason.contains("timed out after 500 ms (SubscriberTest.java:"), reason);

    try {
      for (int attempt = 2; attempt <= 3; attempt++) {
        deliver(1, "a");
        NackFrame nack = stream.next().getNack();
        assertEquals("an earlier attempt is still running", nack.getReason());
        assertEquals(range(1, 0, 0), nack.getRangesList());
        assertFalse(nack.getRelease());
      }

      deliverFrom(1, 1, "a");
      assertEquals("offset 1", take(steps));
      assertEquals(range(1, 1, 1), confirmAck().getRangesList());
    } finally {
      mayReturn.complete(null);
    }
  }

  @Test
  public void aHungHandlerFailsItsEventOncePerTimeoutUntilItReturns() {
    GroupStream group =
        new GroupStream(client.connections, null, SubscribeOpen.getDefaultInstance());
    Prefetch prefetch = new Prefetch(2, 1, 1, List.of());
    DeliveryTable table = new DeliveryTable(client.connections.loop, prefetch, () -> {}, () -> {});
    WeftEvent event = WeftEvent.of("a", "");
    Runnable deliver =
        () -> {
          Delivery position = Delivery.getDefaultInstance();
          table.add(List.of(new ReceivedEvent(group, position, event, System.nanoTime())));
        };
    deliver.run();
    HandlerCall hung = table.startHandler(BatchLimits.SINGLE);
    deliver.run();
    long staleNanos = hung.deliveries.getFirst().failedNanos;
    NackFrame nack = NackFrame.getDefaultInstance();
    assertEquals(List.of(), table.failHungRedeliveries(staleNanos + 60, 60, nack));

    table.replaceHung(-1);
    for (long dueNanos : new long[] {staleNanos + 60, staleNanos + 120}) {
      assertEquals(List.of(), table.failHungRedeliveries(dueNanos - 1, 60, nack));
      assertEquals(1, table.failHungRedeliveries(dueNanos, 60, nack).size());
      deliver.run();
    }
    assertNull(table.startHandler(BatchLimits.SINGLE));
    table.finishHandler(hung, null);
    assertEquals(1, table.startHandler(BatchLimits.SINGLE).deliveries.size());
  }

  @Test
  public void tooManyHungHandlersEndTheConsumer() {
    CompletableFuture<Void> mayReturn = new CompletableFuture<>();
    ConsumerBuilder builder = consumer().concurrency(17).handlerTimeout(Duration.ofMillis(1));
    GroupConsumer consumer = open(() -> builder.start(_ -> mayReturn.join()));
    stream.endAfterHalfClose();
    deliver(1, Collections.nCopies(34, "").toArray(String[]::new));
    assertEquals(Code.DEADLINE, failure(consumer.completion()).code());
    mayReturn.complete(null);
    stream = null;
  }

  @Test
  public void aStaleHandlerIsInterruptedAndBlocksItsKey() {
    CompletableFuture<Void> mayReturn = new CompletableFuture<>();
    CompletableFuture<Void> isInterrupted = new CompletableFuture<>();
    DeliveryHandler handler =
        delivery -> {
          steps.add(delivery.event().key() + " " + delivery.event().text());
          try {
            Thread.sleep(delivery.epoch == 1 ? Long.MAX_VALUE : 0);
          } catch (InterruptedException stale) {
            isInterrupted.complete(null);
            mayReturn.join();
          }
        };
    open(() -> consumer().concurrency(2).start(handler));
    deliver(1, "a");
    assertEquals("a epoch 1", take(steps));
    deliver(2, "a", "b");
    isInterrupted.join();
    assertEquals("b epoch 2", take(steps));
    assertEquals(range(2, 1, 1), confirmAck().getRangesList());
    assertTrue(steps.isEmpty());

    mayReturn.complete(null);
    assertEquals("a epoch 2", take(steps));
    assertEquals(range(2, 0, 0), confirmAck().getRangesList());
  }

  @Test
  public void extendsAfterNewSettingsAndNacksOnlyStartedDeliveriesOnClose() {
    EventStream<ReceivedEvent> deliveries = open(consumer()::open);
    deliver(1, "a", "b", "c");
    deliveries.iterator().next();
    SubscribeResponse.Builder settings = SubscribeResponse.newBuilder();
    settings.getSettingsBuilder().getGroupBuilder().setAckDeadlineMs(3_000_000);
    stream.send(settings.build());
    assertEquals(range(1, 0, 2), stream.next().getExtend().getRangesList());

    stream.endAfterHalfClose();
    deliveries.close();
    assertEquals(release(1, 2), stream.next().getNack());
    NackFrame nack = stream.next().getNack();
    assertFalse(nack.getRelease());
    assertEquals(range(1, 0, 0), nack.getRangesList());
    assertFalse(deliveries.iterator().hasNext());
  }

  @Test
  public void aNewStreamClaimsDeliveriesAndResendsAcks() {
    Iterator<ReceivedEvent> deliveries = open(consumer()::open).iterator();
    deliver(1, "a", "b", "c", "d");
    CompletableFuture<Void> confirmation = deliveries.next().ack();
    ReceivedEvent kept = deliveries.next();
    ReceivedEvent unsettled = deliveries.next();
    AckFrame ack = stream.next().getAck();
    stream.fail("NO_OWNER", "SAME");

    SubscribeOpen open = accept();
    assertEquals(7, open.getTopicId());
    assertEquals(range(1, 0, 2), open.getClaims().getRangesList());
    SubscribeResponse.Builder epoch = SubscribeResponse.newBuilder();
    epoch.getEpochBuilder().setEpoch(2).addAllKept(range(1, 0, 1));
    stream.send(epoch.build());
    assertEquals(ack, confirmAck());
    confirmation.join();
    assertEquals(Code.STALE_EPOCH, failure(unsettled.ack()).code());
    kept.ack();
    assertEquals(range(1, 1, 1), confirmAck().getRangesList());
  }

  @Test
  public void prefetchesAbout100MsOfWorkAndAsksReleasedTopicsFirst() {
    for (long[] row : new long[][] {{1000, 256, 256}, {10_000_000, 5, 10}, {200_000_000, 0, 0}}) {
      Prefetch prefetch = new Prefetch(256, 1, 1, List.of());
      for (int job = 0; job < 1000; job++) {
        prefetch.onFinished(1, row[0]);
      }
      int spare = prefetch.spare("fast", 0, 0);
      assertTrue(row[1] <= spare && spare <= row[2], spare + " with jobs of " + row[0] + " ns");

      prefetch.onOverdue("slow", 0);
      assertEquals(0, prefetch.spare("fast", 1, 0));
      assertEquals(1, prefetch.spare("slow", 1, 0));
      assertEquals(1, prefetch.spare("fast", 1, 100_000_000));
    }
  }

  @Test
  public void aBusyConsumerReleasesWhatWaitsAndAPausedGroupGetsNoWindow() {
    EventStream<ReceivedEvent> deliveries = open(client.consumer("orders", "billing")::open);
    deliver(1, "a", "b");
    deliveries.iterator().next();
    assertEquals(release(1, 1), stream.next().getNack());

    SubscribeResponse.Builder settings = SubscribeResponse.newBuilder();
    settings.getSettingsBuilder().getGroupBuilder().setAckDeadlineMs(3_000_000);
    settings.getSettingsBuilder().getGroupBuilder().getSettingsBuilder().setPaused(true);
    stream.send(settings.build());
    awaitClosedWindow();
  }

  @Test
  public void aFakeDeliveryRecordsItsFirstSettlement() {
    FakeDelivery order = FakeDelivery.of(WeftEvent.of("customer-7", "one espresso"));
    order.delivery().ackAndPublish(OutputEvent.of("invoices", order.delivery().event())).join();
    order.delivery().park("late");
    assertRejectsContent(order.delivery());
    assertEquals(FakeDelivery.Outcome.ACKED, order.outcome());
    assertEquals("one espresso", order.outputs().get(0).event().text());

    FakeDelivery retried = FakeDelivery.of("orders", WeftEvent.of("", ""), 2);
    retried.delivery().nack(Duration.ofSeconds(retried.delivery().attempt()));
    assertEquals(Duration.ofSeconds(2), retried.delay());

    FakeDelivery early = FakeDelivery.of(WeftEvent.of("", ""));
    early.delivery().postpone(Duration.ofMinutes(1));
    assertEquals(FakeDelivery.Outcome.POSTPONED, early.outcome());
  }

  @Test
  public void aDelayIsKeptUpTo49DaysAndRejectedAbove() {
    Duration longest = Duration.ofMillis((1L << 32) - 1);
    for (BiConsumer<ReceivedEvent, Duration> settle :
        List.<BiConsumer<ReceivedEvent, Duration>>of(
            ReceivedEvent::nack, ReceivedEvent::postpone)) {
      FakeDelivery job = FakeDelivery.of(WeftEvent.of("", ""));
      for (Duration invalid : List.of(longest.plusMillis(1), Duration.ofMillis(-1))) {
        WeftException error =
            assertThrows(WeftException.class, () -> settle.accept(job.delivery(), invalid));
        assertEquals(Code.INVALID_ARGUMENT, error.code());
      }
      settle.accept(job.delivery(), longest);
      assertEquals(longest, job.delay());
    }
  }

  @Test
  public void aSettledDeliveryRejectsOutputsAndResults() {
    Iterator<ReceivedEvent> deliveries = open(consumer()::open).iterator();
    deliver(1, "a", "b");
    ReceivedEvent acked = deliveries.next();
    assertSame(acked.ack(), acked.ack());
    assertRejectsContent(acked);
    confirmAck();

    ReceivedEvent nacked = deliveries.next();
    nacked.nack();
    assertRejectsContent(nacked);
  }

  private static void assertRejectsContent(ReceivedEvent settled) {
    OutputEvent output = OutputEvent.of("receipts", settled.event());
    assertEquals(
        Code.INVALID_ARGUMENT,
        assertThrows(WeftException.class, () -> settled.ackAndPublish(output)).code());
    assertThrows(WeftException.class, () -> settled.ack(new byte[1]));
  }

  /** A worker whose job ends with a line of input. */
  public static final class Worker {
    private Worker() {}

    public static void main(String[] arguments) throws ReflectiveOperationException {
      ClientBuilder builder =
          new ClientBuilder(Map.of()).servers(arguments[0]).requestTimeout(Duration.ofSeconds(60));
      boolean hasOwnHook = Boolean.parseBoolean(arguments[1]);
      if (hasOwnHook) {
        // Shortens the default timeout.
        var timeout = ClientBuilder.class.getDeclaredField("closeTimeoutMs");
        timeout.setAccessible(true);
        timeout.setInt(builder, 500);
      }
      WeftClient client = builder.connect();
      if (hasOwnHook) {
        Runtime.getRuntime().addShutdownHook(new Thread(client::close));
      }
      client
          .consumer("orders", "billing")
          .start(_ -> {
            System.out.println();
            System.in.read();
          });
    }
  }

  @Test
  public void sigtermEndsAWorkerAfterItsJob() throws Exception {
    terminateWorker(false);
  }

  @Test
  public void closingAfterSigtermWaitsBeyondTheDefaultTimeout() throws Exception {
    terminateWorker(true);
  }

  private void terminateWorker(boolean hasOwnHook) throws Exception {
    String java = System.getProperty("java.home") + "/bin/java";
    String classPath = System.getProperty("java.class.path");
    String main = Worker.class.getName();
    Process worker =
        new ProcessBuilder(
                java,
                "-XX:TieredStopAtLevel=1",
                "-cp",
                classPath,
                main,
                node.address(),
                String.valueOf(hasOwnHook))
            .start();
    try {
      accept();
      stream.endAfterHalfClose();
      deliver(1, "a");
      worker.getInputStream().read();
      worker.toHandle().destroy();
      awaitClosedWindow();
      if (hasOwnHook) {
        assertFalse(worker.waitFor(2, TimeUnit.SECONDS));
      }
      worker.getOutputStream().close();
      assertEquals(range(1, 0, 0), stream.next().getAck().getRangesList());
      assertEquals(143, worker.waitFor());
    } finally {
      worker.destroyForcibly();
    }
  }

  private static NackFrame release(long first, long last) {
    return NackFrame.newBuilder().setRelease(true).addAllRanges(range(1, first, last)).build();
  }

  @Test
  public void theTimeoutCountsFromWhenTheApplicationGetsADelivery() throws Exception {
    GroupStream group =
        new GroupStream(client.connections, null, SubscribeOpen.getDefaultInstance());
    Prefetch prefetch = new Prefetch(2, 0, 1, List.of());
    DeliveryTable table = new DeliveryTable(client.connections.loop, prefetch, () -> {}, () -> {});
    long hourNanos = Duration.ofHours(1).toNanos();
    List<ReceivedEvent> old = new ArrayList<>();
    for (int offset = 0; offset < 2; offset++) {
      Delivery delivery = Delivery.newBuilder().setOffset(offset).build();
      old.add(
          new ReceivedEvent(
              group, delivery, WeftEvent.of("", ""), System.nanoTime() - 2 * hourNanos));
    }
    table.add(old);
    table.take(0);
    assertEquals(List.of(), table.heldLongerThan(hourNanos));

    assertEquals(List.of(old.get(0)), table.heldLongerThan(-1));
  }

  @Test
  public void aPauseReleasesWaitingDeliveriesAndKeepsTheRunningOne() {
    EventStream<ReceivedEvent> deliveries = open(consumer()::open);
    deliver(1, "a", "b");
    ReceivedEvent running = deliveries.iterator().next();
    deliveries.pause();
    assertEquals(Optional.empty(), deliveries.poll(Duration.ZERO));
    assertEquals(release(1, 1), stream.next().getNack());
    running.ack();
    assertEquals(range(1, 0, 0), confirmAck().getRangesList());

    // A consumer that resumes before its half-close keeps the stream.
    stream.awaitHalfClose();
    stream.endAfterHalfClose();
    deliveries.resume();
    accept();
    deliver(1, "c");
    assertEquals("c", deliveries.iterator().next().event().key());
  }

  @Test
  public void aBatchStartsWhenFullOrDueAndNacksWhatItHasNotSettled() {
    BatchHandler handler =
        batch -> {
          steps.add("size " + batch.size());
          if (batch.size() == 2) {
            batch.get(0).park("no such item");
            throw new IllegalStateException("sold out");
          }
        };
    open(() -> consumer().batch(2, Duration.ofMillis(50)).startBatch(handler));
    deliver(1, "a", "b", "c");
    assertEquals(List.of("size 2", "size 1"), List.of(take(steps), take(steps)));
    assertTrue(stream.next().getNack().getPark());
    assertEquals(range(1, 1, 1), stream.next().getNack().getRangesList());
    assertEquals(range(1, 2, 2), confirmAck().getRangesList());
  }

  @Test
  public void aBatchIsInterruptedOnlyWhenAllOfItIsStale() {
    BlockingQueue<List<ReceivedEvent>> batches = new LinkedBlockingQueue<>();
    BatchHandler handler =
        batch -> {
          batches.add(batch);
          try {
            Thread.sleep(Long.MAX_VALUE);
          } catch (InterruptedException stale) {
            steps.add(batch.get(0).isStale() + " " + batch.get(1).isStale());
          }
        };
    open(() -> consumer().batch(2, Duration.ofHours(1)).startBatch(handler));
    deliver(1, "a", "b");
    List<ReceivedEvent> batch = take(batches);
    deliver(1, "a");
    while (!batch.get(0).isStale()) {
      Thread.yield();
    }
    deliver(2, "a");
    assertEquals("true true", take(steps));
  }

  @Test
  public void aResultThatIsTooLargeDoesNotRerunItsHandler() {
    open(() -> consumer().start(delivery -> delivery.ack(new byte[4097])));
    deliver(1, "a");
    AckFrame ack = confirmAck();
    assertEquals(range(1, 0, 0), ack.getRangesList());
    assertTrue(ack.getResult().isEmpty());
  }

  @Test
  public void aResultThatIsTooLargeIsDeadLetteredIfTheGroupKeepsResults() {
    open(() -> consumer().start(job -> job.ack(new byte[job.offset() == 0 ? 4097 : 4096])));
    SubscribeResponse.Builder settings = SubscribeResponse.newBuilder();
    settings.getSettingsBuilder().getGroupBuilder().setAckDeadlineMs(3_000_000);
    settings.getSettingsBuilder().getGroupBuilder().getSettingsBuilder().setKeepResultsMs(60_000);
    stream.send(settings.build());
    deliver(1, "a", "b");
    NackFrame nack = stream.next().getNack();
    assertTrue(nack.getPark() && nack.getReason().contains("cannot be kept"), nack.toString());
    assertEquals(range(1, 0, 0), nack.getRangesList());
    assertEquals(4096, confirmAck().getResult().size());
  }

  @Test
  public void aTypedHandlerDeadLettersWhatItCannotDecode() {
    EventSerializer<Integer> numbers = EventSerializer.json(Integer.class);
    open(() -> consumer().startTyped(numbers, (_, _) -> steps.add("called")));
    deliver(1, "a");
    assertTrue(stream.next().getNack().getPark());
    assertTrue(steps.isEmpty());
  }

  @Test
  public void aTypedHandlerDeadLettersADeletionEvenIfEmptyDataDecodes() {
    EventSerializer<Delivery> messages = EventSerializer.protobuf(Delivery.parser());
    open(() -> consumer().startTyped(messages, (_, _) -> steps.add("called")));
    WeftEvent deletion = WeftEvent.builder().key("a").type(WeftEvent.TOMBSTONE_TYPE).build();
    SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
    response
        .getDeliveriesBuilder()
        .addDeliveriesBuilder()
        .setEvent(deletion.proto().toByteString());
    stream.send(response.build());
    assertTrue(stream.next().getNack().getPark());
    assertTrue(steps.isEmpty());
  }

  @Test
  public void aHandlerCanCloseItsClient() {
    GroupConsumer consumer = open(() -> consumer().start(_ -> client.close()));
    deliver(1, "a");
    assertEquals(range(1, 0, 0), confirmAck().getRangesList());
    assertTrue(
        Thread.getAllStackTraces().keySet().stream()
            .anyMatch(thread -> thread.getName().equals("weft-close") && !thread.isDaemon()),
        "a thread keeps the JVM alive until the client has closed");
    stream.endAfterHalfClose();
    consumer.await();
  }

  @Test
  public void aDeletedGroupEndsTheConsumer() {
    GroupConsumer consumer = open(() -> consumer().start(_ -> {}));
    stream.fail("UNKNOWN_GROUP", "NEVER");
    assertEquals(Code.UNKNOWN_GROUP, assertThrows(WeftException.class, consumer::await).code());
  }

  @Test
  public void anObserverResumesAfterItsLastOffsets() {
    Iterator<ObservedEvent> events = open(client.observer("orders")::open).iterator();
    SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
    response.getEventsBuilder().addEventsBuilder().setPartition(1).setOffset(12);
    stream.send(response.build());
    assertEquals(12, events.next().offset());
    stream.fail("NO_OWNER", "SAME");

    assertEquals(Map.of(0, 5L, 1, 13L), accept().getOffsetsMap());
    stream.send(SubscribeResponse.newBuilder().setEnd(true).build());
    assertFalse(events.hasNext());
  }
}
