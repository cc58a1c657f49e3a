package weft;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static weft.ScriptedNode.failure;

import io.opentelemetry.api.trace.Span;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import weft.WeftException.Code;
import weft.testing.DevCluster;
import weft.v1.DelayedEvent;
import weft.v1.Group;
import weft.v1.GroupSettings;
import weft.v1.ListTopicsRequest;
import weft.v1.TicketState;
import weft.v1.TopicsGrpc;

/** Runs against {@code weft dev}, so it needs WEFT_BIN or the binary on the PATH. */
public class DevClusterTest {
  private static DevCluster cluster;
  private static WeftClient client;

  @BeforeAll
  public static void start() {
    cluster = DevCluster.start();
    client = cluster.connect();
  }

  @AfterAll
  public static void stop() {
    if (client != null) {
      client.close();
    }
    if (cluster != null) {
      cluster.close();
    }
  }

  @Test
  public void aHandledPublishReturnsTheResult() {
    client.topics().create("orders", topic -> topic.setPartitions(2));
    client.consumer("orders", "billing").start(order -> order.ack(order.event().data()));
    WeftProducer producer =
        client
            .producer("orders")
            .handledBy("billing")
            .handledTimeout(Duration.ofMinutes(2))
            .build();
    PublishReceipt receipt = producer.publish(WeftEvent.of("key", "espresso")).join();
    assertEquals("espresso", receipt.handled().get(0).getResult().toStringUtf8());
  }

  @Test
  public void aReplyContinuesTheTraceOfItsRequest() {
    String traceId = "0123456789abcdef0123456789abcdef";
    client.topics().create("prices", topic -> topic.setPartitions(1));
    client
        .consumer("prices", "pricing")
        .start(request -> {
          if (!request.event().id().isEmpty()) {
            client.reply(
                request.event(), WeftEvent.of("", Span.current().getSpanContext().getTraceId()));
          }
        });
    // A handled event shows that the partition's leader knows the consumer.
    client.publish("prices", WeftEvent.of("", ""), AckLevel.HANDLED).join();

    WeftEvent request =
        WeftEvent.builder().id("7").traceparent("00-" + traceId + "-0123456789abcdef-01").build();
    WeftEvent reply = client.request("prices", request, Duration.ofMinutes(2)).join();
    assertEquals(traceId, reply.text());
    assertEquals("7", reply.headers().get("weft-correlation-id"));
    assertTrue(reply.traceparent().orElseThrow().contains(traceId));
  }

  @Test
  public void aCompactedTopicIsAKeyValueStore() {
    client.topics().create("flags", topic -> topic.getRetentionBuilder().setCompacted(true));
    KeyValueStore flags = client.keyValue("flags");
    long version = flags.create("checkout", "off".getBytes(UTF_8)).join();
    Iterator<ObservedEvent> changes = flags.watch("checkout").iterator();
    flags.compareAndSet("checkout", version, "on".getBytes(UTF_8)).join();
    assertEquals(
        Code.CONDITION_FAILED,
        failure(flags.compareAndSet("checkout", version, new byte[0])).code());
    assertEquals("on", flags.get("checkout").join().orElseThrow().event().text());
    flags.delete("checkout").join();

    assertEquals(Optional.empty(), flags.get("checkout").join());
    assertEquals("off", changes.next().event().text());
    assertEquals("on", changes.next().event().text());
    assertTrue(changes.next().isDeleted());
  }

  @Test
  public void compressedEventsArriveUnchanged() {
    client.topics().create("compressed", topic -> topic.setPartitions(1));
    String text = "espresso ".repeat(1000);
    try (WeftProducer producer =
            client.producer("compressed").compression(PublishCompression.GZIP).build();
        EventStream<ObservedEvent> events = client.observer("compressed").open()) {
      producer.publish(WeftEvent.of("", text)).join();
      assertEquals(text, events.iterator().next().event().text());
    }
  }

  @Test
  public void aDelayedEventIsCancelledByItsTicket() {
    client.topics().create("reminders", topic -> topic.setPartitions(4));
    WeftEvent reminder = WeftEvent.builder().key("booking-7").delay(Duration.ofHours(1)).build();
    long kept = client.publish("reminders", reminder).join().ticket().getAsLong();
    PublishReceipt receipt = client.publish("reminders", reminder).join();
    int partition = receipt.partition();
    long cancelled = receipt.ticket().getAsLong();

    for (int round = 0; round < 2; round++) {
      assertEquals(
          TicketState.TICKET_STATE_CANCELLED,
          client.cancelTicket("reminders", partition, cancelled).join().getState());
    }
    assertEquals(
        TicketState.TICKET_STATE_WAITING,
        client.describeTicket("reminders", partition, kept).join().getState());
    assertEquals(
        Code.NOT_FOUND, failure(client.describeTicket("reminders", partition, 1000)).code());
  }

  @Test
  public void aDelayedEventIsReplacedAndCancelledByItsId() {
    client.topics().create("carts", topic -> topic.setPartitions(4).setDedupWindowMs(60_000));
    WeftEvent reminder =
        WeftEvent.builder().id("cart-7").source("shop").replace().delay(Duration.ofDays(1)).build();
    client.publish("carts", reminder).join();
    long second = client.publish("carts", reminder).join().ticket().getAsLong();

    var waiting = client.listDelayed("carts", "").join().getEventsList();
    assertEquals(List.of(second), waiting.stream().map(DelayedEvent::getTicket).toList());
    assertEquals(false, client.cancelDelayed("carts", "", "cart-7").join());
    assertEquals(true, client.cancelDelayed("carts", "shop", "cart-7").join());
    assertEquals(Code.INVALID_ARGUMENT, failure(client.cancelDelayed("carts", "", "")).code());
  }

  @Test
  public void aNewGroupHasItsDeclaredLimits() {
    client.topics().create("limited", topic -> topic.setPartitions(1));
    GroupSettings limits = GroupSettings.newBuilder().setMaxConcurrent(4).build();
    Group group =
        client.topics().createGroup("limited", "billing", request -> request.setSettings(limits));
    assertEquals(4, group.getSettings().getMaxConcurrent());
  }

  @Test
  public void flushAndCloseReportAnIgnoredFailureOnce() {
    WeftEvent event = WeftEvent.of("", "");
    WeftProducer producer = client.producer("missing").build();
    CompletableFuture<PublishReceipt> joined = producer.publish(event);
    while (!joined.isDone()) {
      Thread.yield();
    }
    failure(joined);
    producer.publish(event).exceptionally(_ -> null);
    producer.flush().join();

    producer.publishWithin(event, Duration.ofMinutes(1));
    assertEquals(Code.UNKNOWN_TOPIC, failure(producer.flush()).code());
    producer.flush().join();
    producer.publish(event);
    assertEquals(Code.UNKNOWN_TOPIC, assertThrows(WeftException.class, producer::close).code());
    producer.close();

    WeftClient other = cluster.connect();
    other.publish("missing", event);
    assertEquals(Code.UNKNOWN_TOPIC, assertThrows(WeftException.class, other::close).code());
    assertEquals(ConnectionState.CLOSED, other.state());
  }

  @Test
  public void anUnknownTopicIsATypedError() {
    assertEquals(
        Code.UNKNOWN_TOPIC, failure(client.publish("missing", WeftEvent.of("", ""))).code());
    assertEquals(
        Code.UNKNOWN_TOPIC,
        assertThrows(WeftException.class, client.consumer("missing", "g")::open).code());
  }

  @Test
  public void generatedStubsUseTheChannel() {
    client.topics().ensure("listed");
    assertTrue(
        TopicsGrpc.newBlockingStub(client.channel())
            .listTopics(ListTopicsRequest.getDefaultInstance())
            .getTopicsList()
            .contains(client.topics().ensure("listed")));
  }
}
