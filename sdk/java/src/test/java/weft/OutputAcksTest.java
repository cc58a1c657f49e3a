package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static weft.ScriptedNode.failure;
import static weft.ScriptedNode.take;

import com.google.protobuf.ByteString;
import java.io.IOException;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import weft.WeftException.Code;
import weft.v1.AckPublishFrame;
import weft.v1.Delivery;
import weft.v1.ErrorCode;
import weft.v1.Retry;
import weft.v1.SubscribeRequest;
import weft.v1.SubscribeResponse;

public class OutputAcksTest {
  private static final OutputEvent OUTPUT = OutputEvent.of("invoices", WeftEvent.of("", "data"));

  private ScriptedNode node;
  private WeftClient client;
  private EventStream<ReceivedEvent> deliveries;
  private ScriptedNode.Stream<SubscribeRequest, SubscribeResponse> stream;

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

  private void accept() {
    stream = take(node.subscribers);
    stream.next();
    stream.endAfterHalfClose();
    SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
    response.getOpenedBuilder().setAckDeadlineMs(3_600_000);
    stream.send(response.build());
  }

  private CompletableFuture<Void> ackWithOutput() {
    ConsumerBuilder builder = client.consumer("orders", "billing");
    builder.waitNanosMax = Duration.ofHours(1).toNanos();
    CompletableFuture<EventStream<ReceivedEvent>> opening =
        CompletableFuture.supplyAsync(builder::open);
    accept();
    deliveries = opening.join();
    SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
    response.getDeliveriesBuilder().addDeliveriesBuilder().setEpoch(1);
    stream.send(response.build());
    ReceivedEvent delivery = deliveries.poll(Duration.ofMinutes(1)).orElseThrow();
    List<OutputEvent> tooMany = Collections.nCopies(1001, OUTPUT);
    assertEquals(
        Code.TOO_LARGE,
        assertThrows(WeftException.class, () -> delivery.ackAndPublish(tooMany)).code());
    return delivery.ackAndPublish(OUTPUT);
  }

  private void refuse(ErrorCode code, Retry retry) {
    AckPublishFrame frame = stream.next().getAckPublish();
    assertEquals("invoices", frame.getAcks(0).getOutputs(0).getTopic());
    SubscribeResponse.Builder response = SubscribeResponse.newBuilder();
    response
        .getAckBuilder()
        .setRequestId(frame.getRequestId())
        .addRefusedBuilder()
        .setRange(frame.getAcks(0).getRanges(0))
        .setError(weft.v1.Error.newBuilder().setCode(code).setRetry(retry).setMessage("scripted"));
    stream.send(response.build());
  }

  @Test
  public void closingWaitsForTheRetryAndTheNackOfRejectedOutputs() {
    CompletableFuture<Void> confirmation = ackWithOutput();
    CompletableFuture<Void> closing = CompletableFuture.runAsync(deliveries::close);
    refuse(ErrorCode.ERROR_CODE_OVERLOADED, Retry.RETRY_SAME);
    refuse(ErrorCode.ERROR_CODE_UNKNOWN_TOPIC, Retry.RETRY_NEVER);
    assertEquals("outputs were rejected: scripted", stream.next().getNack().getReason());
    assertEquals(Code.UNKNOWN_TOPIC, failure(confirmation).code());
    closing.join();
  }

  @Test
  public void aRefusalAfterALostStreamIsAnUnknownOutcome() {
    CompletableFuture<Void> confirmation = ackWithOutput();
    stream.next();
    stream.fail("NO_OWNER", "SAME");
    accept();
    refuse(ErrorCode.ERROR_CODE_FAILED_PRECONDITION, Retry.RETRY_NEVER);
    assertEquals(Code.OUTCOME_UNKNOWN, failure(confirmation).code());
  }

  @Test
  public void theAcksOfTwoDeliveriesOfOneEventAreInSeparateFrames() {
    OutputAcks acks = new OutputAcks((_, _) -> {}, (_, _) -> {});
    for (long offset : new long[] {0, 1, 0, 2}) {
      Delivery delivery = Delivery.newBuilder().setOffset(offset).build();
      acks.add(new ReceivedEvent(null, delivery, null, 0), ByteString.EMPTY, List.of());
    }
    List<AckPublishFrame> frames = acks.takeFrames(new AtomicLong()::incrementAndGet);
    assertEquals(List.of(2, 2), frames.stream().map(AckPublishFrame::getAcksCount).toList());
  }
}
