package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Random;
import org.junit.jupiter.api.Test;
import weft.PartitionQueue.Batch;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.Event;
import weft.v1.PublishAnswer;
import weft.v1.Receipt;

public class PartitionQueueTest {
  private static final WeftException GAP = Errors.permanent(Code.SEQUENCE_GAP, "gap");
  private static final WeftException BUSY =
      new WeftException(Code.OVERLOADED, RetryClass.SAME, "busy");

  private PartitionQueue queue = new PartitionQueue(0, 20);

  private PendingEvent add(Event.Builder event, long nowMs) {
    PendingEvent pending = new PendingEvent(event.build(), null, null);
    queue.add(pending, nowMs);
    return pending;
  }

  private List<Batch> ready(long nowMs) {
    List<Batch> ready = new ArrayList<>();
    queue.takeReady(nowMs, true, ready);
    return ready;
  }

  private static PublishAnswer receipt(long offset) {
    return PublishAnswer.newBuilder().setReceipt(Receipt.newBuilder().setOffset(offset)).build();
  }

  @Test
  public void gathersOnlyWhileABatchIsInFlight() {
    add(Event.newBuilder(), 0);
    assertEquals(1, ready(0).size());
    add(Event.newBuilder(), 1);
    add(Event.newBuilder(), 2);
    add(Event.newBuilder().setDeliverAtMs(5), 3);
    assertEquals(List.of(), ready(20));
    assertEquals(List.of(2, 1), ready(21).stream().map(batch -> batch.events.size()).toList());
  }

  @Test
  public void theOldestUnansweredBatchLimitsTheWindow() {
    for (int id = 0; id < 20; id++) {
      add(Event.newBuilder().setId("" + id), 0);
    }
    List<Batch> sent = ready(0);
    assertEquals(16, sent.size());
    queue.onReceipt(sent.get(1), receipt(1), 0);
    assertEquals(List.of(), ready(100));
    queue.onReceipt(sent.get(0), receipt(0), 0);
    assertEquals(2, ready(100).size());
  }

  @Test
  public void aGapIsFinalOnlyForTheOldestBatch() {
    add(Event.newBuilder().setId("a"), 0);
    add(Event.newBuilder().setId("b"), 0);
    List<Batch> sent = ready(0);
    assertTrue(queue.onError(sent.get(1), GAP, 0));
    assertEquals(List.of(), ready(5000));
    assertFalse(queue.onError(sent.get(0), GAP, 0));
  }

  @Test
  public void onlyEventsThatMayBeStoredHaveAnUnknownOutcome() {
    add(Event.newBuilder().setId("lost"), 0);
    add(Event.newBuilder().setId("rejected"), 0);
    queue.onError(ready(0).get(1), BUSY, 0);
    add(Event.newBuilder(), 0);
    assertEquals(
        List.of(Code.OUTCOME_UNKNOWN, Code.OVERLOADED, Code.OVERLOADED),
        queue.abort(BUSY, Metrics.NONE).stream().map(pending -> pending.error.code()).toList());
  }

  @Test
  public void storesEachEventOnceAndInOrderDespiteRandomFailures() {
    for (int seed = 0; seed < 30; seed++) {
      Random random = new Random(seed);
      queue = new PartitionQueue(0, 20);
      List<PendingEvent> submitted = new ArrayList<>();
      List<PendingEvent> log = new ArrayList<>();
      Map<Long, Integer> storedCounts = new HashMap<>();
      List<Runnable> answers = new ArrayList<>();
      for (int step = 0; step < 2000; step++) {
        long nowMs = step * 10L;
        boolean isFaulty = step < 500;
        if (isFaulty) {
          submitted.add(add(Event.newBuilder().setId(random.nextInt(8) == 0 ? "id" : ""), nowMs));
        }
        for (Batch batch : ready(nowMs)) {
          boolean isGap = batch.firstSequence > log.size();
          if (isGap || isFaulty && random.nextInt(10) == 0) {
            answers.add(() -> assertTrue(queue.onError(batch, isGap ? GAP : BUSY, nowMs)));
            continue;
          }
          if (storedCounts.putIfAbsent(batch.firstSequence, batch.events.size()) == null) {
            log.addAll(batch.events);
          }
          assertEquals(batch.events.size(), storedCounts.get(batch.firstSequence).intValue());
          answers.add(() -> queue.onReceipt(batch, receipt(batch.firstSequence), nowMs));
        }
        if (isFaulty && random.nextInt(40) == 0) {
          answers.clear();
          queue.onStreamLost();
        } else if (!answers.isEmpty() && random.nextBoolean()) {
          answers.remove(random.nextInt(answers.size())).run();
        }
      }
      assertEquals(submitted, log);
      for (int offset = 0; offset < log.size(); offset++) {
        assertEquals(offset, log.get(offset).receipt.offset().orElseThrow());
      }
    }
  }
}
