package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.Supplier;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.Condition;
import weft.v1.GetKeyResponse;

public class KeyLockTest {
  /** One key in memory. */
  private static final class MemoryKey implements KeyLock.Store {
    final List<WeftEvent> log = new CopyOnWriteArrayList<>();

    /** Replaces the receipt of the first write. */
    Supplier<CompletableFuture<Long>> firstReceipt = () -> CompletableFuture.completedFuture(0L);

    boolean hasValue() {
      return !log.isEmpty() && !log.getLast().type().equals(WeftEvent.TOMBSTONE_TYPE);
    }

    @Override
    public CompletableFuture<GetKeyResponse> lookUp(byte[] key, int waitMs) {
      GetKeyResponse.Builder response = GetKeyResponse.newBuilder();
      if (hasValue()) {
        int last = log.size() - 1;
        response.getLatestBuilder().setOffset(last).setEvent(log.get(last).proto());
      }
      return CompletableFuture.completedFuture(response.build());
    }

    @Override
    public CompletableFuture<Long> write(
        WeftEvent.Builder event, Condition condition, Duration timeout) {
      if (condition.getAbsent() ? hasValue() : condition.getOffset() != log.size() - 1) {
        return CompletableFuture.failedFuture(Errors.permanent(Code.CONDITION_FAILED, "changed"));
      }
      log.add(event.build());
      return log.size() == 1
          ? firstReceipt.get()
          : CompletableFuture.completedFuture(log.size() - 1L);
    }
  }

  private final MemoryKey key = new MemoryKey();
  private ScriptedNode node;
  private WeftClient client;
  private LockBuilder builder;

  @BeforeEach
  public void connect() throws IOException {
    node = new ScriptedNode();
    client = node.client().connect();
    builder = new LockBuilder(client, key, new byte[] {1}).timeToLive(Duration.ofMillis(600_500));
  }

  @AfterEach
  public void disconnect() {
    client.close();
    node.close();
  }

  @Test
  public void recognizesItsOwnWritesWithoutTheirReceipts() {
    key.firstReceipt =
        () -> CompletableFuture.failedFuture(Errors.deadline(RetryClass.IF_IDEMPOTENT, "lost"));
    try (KeyLock lock = builder.acquire()) {
      assertEquals(1, lock.token());
      assertEquals(601, key.log.get(1).proto().getTtlS());
      key.log.add(key.log.get(1));
      Thread.currentThread().interrupt();
    }
    assertTrue(Thread.interrupted());
    assertFalse(key.hasValue());
  }

  @Test
  public void releasingKeepsTheValueOfAnotherHolder() {
    KeyLock lock = builder.acquire();
    key.log.add(WeftEvent.of("", "other"));
    lock.close();
    lock.lost().join();
    assertEquals(2, key.log.size());
    assertTrue(builder.tryAcquire().isEmpty());
  }

  @Test
  public void anInterruptedAcquisitionIsNotRenewed() {
    key.firstReceipt =
        () -> {
          Thread.currentThread().interrupt();
          return new CompletableFuture<>();
        };
    assertEquals(Code.INTERRUPTED, assertThrows(WeftException.class, builder::acquire).code());
    assertTrue(Thread.interrupted());
    assertTrue(client.locks.isEmpty());
  }

  @Test
  public void endsWithItsClient() {
    KeyLock lock = builder.acquire();
    client.close();
    assertFalse(lock.isHeld());
  }
}
