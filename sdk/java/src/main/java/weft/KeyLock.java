package weft;

import io.grpc.Deadline;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;
import weft.v1.Condition;
import weft.v1.GetKeyResponse;

/**
 * A held lock. It is renewed until it or its client is closed. It is thread-safe, belongs to no
 * thread, and is not reentrant.
 *
 * <p>A holder that is paused or cut off can lose the lock at any moment, so pass {@link #token} to
 * the resources that it guards.
 *
 * <pre>{@code
 * try (KeyLock lock = client.keyValue("locks").lock("leader").acquire()) {
 *   lead(lock.token());
 * }
 * }</pre>
 */
public final class KeyLock implements AutoCloseable {
  private static final String ID_HEADER = "weft-lock-id";
  private static final int RETRY_MS = 100;

  /** How long a node holds the lookup of a locked key. */
  private static final int WAIT_MS = 1000;

  /** The part of a {@link KeyValueStore} that a lock uses. */
  interface Store {
    /** Waits for up to {@code waitMs} while the key has a value. */
    CompletableFuture<GetKeyResponse> lookUp(byte[] key, int waitMs);

    CompletableFuture<Long> write(WeftEvent.Builder event, Condition condition, Duration timeout);
  }

  private final WeftClient client;
  private final EventLoop loop;
  private final Store store;
  private final String id = UUID.randomUUID().toString().replace("-", "");
  private final WeftEvent event;
  private final long ttlNanos;
  private final CompletableFuture<Void> ended = new CompletableFuture<>();
  private volatile long token;

  /** The offset of the last stored write. */
  private volatile long offset;

  // This object's monitor guards the following fields. sentNanos is when the last successful write
  // was sent.
  private long sentNanos;
  private boolean hasEnded;
  private Future<?> renewalTimer;
  private Future<?> expiryTimer;

  KeyLock(WeftClient client, Store store, byte[] key, String holder, Duration timeToLive) {
    this.client = client;
    this.store = store;
    loop = client.connections.loop;
    ttlNanos = timeToLive.toNanos();
    event =
        WeftEvent.builder()
            .key(key)
            .data(holder)
            .header(ID_HEADER, id)
            .timeToLive(KeyValueStore.roundUp(timeToLive))
            .build();
  }

  /** Returns the fencing token. Each later holder of the key has a larger one. */
  public long token() {
    return token;
  }

  /** Returns whether the lock is still valid by this JVM's clock. Once false, it stays false. */
  public synchronized boolean isHeld() {
    return !hasEnded && remainingNanos() > 0;
  }

  /** Returns a future that completes when the lock is lost or released. */
  public CompletableFuture<Void> lost() {
    return loop.expose(ended);
  }

  /**
   * Deletes the key, unless the lock is already lost or released.
   *
   * @throws WeftException if that fails within the request timeout; the key then expires instead
   */
  @Override
  public void close() {
    if (!end()) {
      return;
    }
    // An interrupted holder must still be able to release its lock.
    boolean wasInterrupted = Thread.interrupted();
    try {
      delete(Deadline.after(client.requestTimeoutMs(), TimeUnit.MILLISECONDS));
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  boolean acquire(boolean waits, long timeoutMs) {
    Deadline deadline = Deadline.after(timeoutMs, TimeUnit.MILLISECONDS);
    while (!deadline.isExpired()) {
      try {
        if (tryWrite(waits ? WAIT_MS : 0, deadline)) {
          if (isHeld()) {
            token = offset;
            client.track(client.locks, this);
            schedule(0);
            return true;
          }
        } else if (!waits) {
          return false;
        }
      } catch (WeftException error) {
        if (!error.isRetryable() || error.code() == Code.INTERRUPTED) {
          throw error;
        }
      }
      try {
        Thread.sleep(RETRY_MS / 2 + ThreadLocalRandom.current().nextLong(RETRY_MS));
      } catch (InterruptedException interrupted) {
        throw Errors.interrupted(RetryClass.SAME);
      }
    }
    throw Errors.deadline(RetryClass.IF_IDEMPOTENT, "the lock was not acquired");
  }

  /** Stops renewing, and returns whether the lock was held. */
  boolean end() {
    boolean wasHeld;
    synchronized (this) {
      wasHeld = isHeld();
      hasEnded = true;
      EventLoop.cancel(renewalTimer);
      EventLoop.cancel(expiryTimer);
    }
    client.locks.remove(this);
    ended.complete(null);
    return wasHeld;
  }

  /** The holder gives up before the key expires, in case its clock is slower than the cluster's. */
  private long remainingNanos() {
    return sentNanos + ttlNanos / 10 * 9 - System.nanoTime();
  }

  /** Returns false if the key has another holder for {@code waitMs}. */
  private boolean tryWrite(int waitMs, Deadline deadline) {
    Condition absent = Condition.newBuilder().setAbsent(true).build();
    while (true) {
      GetKeyResponse current = lookUp(waitMs, deadline);
      if (current.hasLatest() && !adopt(current)) {
        return false;
      }
      synchronized (this) {
        sentNanos = System.nanoTime();
      }
      if (write(event.toBuilder(), current.hasLatest() ? unchanged() : absent, deadline)) {
        return true;
      }
    }
  }

  /** Returns whether this lock has written the key's value, possibly without its receipt. */
  private boolean adopt(GetKeyResponse current) {
    if (!id.equals(current.getLatest().getEvent().getHeadersOrDefault(ID_HEADER, ""))) {
      return false;
    }
    offset = current.getLatest().getOffset();
    return true;
  }

  private synchronized void schedule(long delayMsMin) {
    if (hasEnded) {
      return;
    }
    long dueMs = TimeUnit.NANOSECONDS.toMillis(sentNanos + ttlNanos / 3 - System.nanoTime());
    renewalTimer = loop.after(Math.max(dueMs, delayMsMin), () -> loop.workers.execute(this::renew));
    EventLoop.cancel(expiryTimer);
    expiryTimer = loop.after(TimeUnit.NANOSECONDS.toMillis(remainingNanos()), this::lose);
  }

  private void renew() {
    // Read first: a concurrent close replaces the offset with that of its tombstone.
    Condition unchanged = unchanged();
    if (!isHeld()) {
      return;
    }
    long startNanos = System.nanoTime();
    Deadline deadline = Deadline.after(ttlNanos, TimeUnit.NANOSECONDS);
    try {
      if (write(event.toBuilder(), unchanged, deadline)) {
        synchronized (this) {
          // A late receipt must not revive a lock that has run out.
          sentNanos = isHeld() ? startNanos : sentNanos;
        }
      } else if (!adopt(lookUp(0, deadline))) {
        lose();
      }
    } catch (WeftException error) {
      // If the write was stored, the next one fails its condition and adopts it.
      EventLoop.LOG.log(Level.DEBUG, "cannot renew the lock " + event.key(), error);
    }
    schedule(RETRY_MS);
  }

  private void lose() {
    if (!ended.isDone()) {
      EventLoop.LOG.log(Level.WARNING, "lost the lock " + event.key());
    }
    end();
  }

  private void delete(Deadline deadline) {
    WeftEvent.Builder tombstone =
        WeftEvent.builder().key(event.keyBytes()).type(WeftEvent.TOMBSTONE_TYPE);
    boolean isOwn = true;
    while (isOwn && !write(tombstone, unchanged(), deadline)) {
      // A renewal may have been in flight.
      isOwn = adopt(lookUp(0, deadline));
    }
  }

  private Condition unchanged() {
    return Condition.newBuilder().setOffset(offset).build();
  }

  /** Returns false if the condition fails. */
  private boolean write(WeftEvent.Builder value, Condition condition, Deadline deadline) {
    try {
      offset =
          EventLoop.await(store.write(value, condition, Duration.ofMillis(remainingMs(deadline))));
      return true;
    } catch (WeftException error) {
      if (error.code() != Code.CONDITION_FAILED) {
        throw error;
      }
      return false;
    }
  }

  private GetKeyResponse lookUp(int waitMs, Deadline deadline) {
    return EventLoop.await(
        loop.withDeadline(
            store.lookUp(event.keyBytes(), waitMs),
            remainingMs(deadline),
            "the lock's key was not read"));
  }

  private static long remainingMs(Deadline deadline) {
    return Math.max(1, deadline.timeRemaining(TimeUnit.MILLISECONDS));
  }
}
