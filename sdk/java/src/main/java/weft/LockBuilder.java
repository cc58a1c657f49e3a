package weft;

import java.time.Duration;
import java.util.Optional;

/** Configures and acquires a lock. Created by {@link KeyValueStore#lock}. */
public final class LockBuilder {
  private final WeftClient client;
  private final KeyLock.Store store;
  private final byte[] key;
  private Duration timeToLive = Duration.ofSeconds(10);
  private String holder = "";

  LockBuilder(WeftClient client, KeyLock.Store store, byte[] key) {
    this.client = client;
    this.store = store;
    this.key = key.clone();
  }

  /** Sets how soon the lock of a crashed holder expires: at least 1 s. Defaults to 10 s. */
  public LockBuilder timeToLive(Duration timeToLive) {
    Errors.millis("timeToLive", timeToLive, 1000, Integer.MAX_VALUE);
    this.timeToLive = timeToLive;
    return this;
  }

  /** Sets the key's value while the lock is held, such as a host name. */
  public LockBuilder holder(String holder) {
    this.holder = holder;
    return this;
  }

  /**
   * Blocks until the key has no value, and locks it.
   *
   * @throws WeftException after a permanent error, or if the thread is interrupted
   */
  public KeyLock acquire() {
    return acquire(true, Long.MAX_VALUE).orElseThrow();
  }

  /** Like {@link #acquire()}, but fails with {@code DEADLINE} after a timeout. */
  public KeyLock acquireWithin(Duration timeout) {
    return acquire(true, Errors.timeoutMs(timeout)).orElseThrow();
  }

  /** Like {@link #acquire()}, but returns nothing if the key has a value. */
  public Optional<KeyLock> tryAcquire() {
    return acquire(false, client.requestTimeoutMs());
  }

  private Optional<KeyLock> acquire(boolean waits, long timeoutMs) {
    KeyLock lock = new KeyLock(client, store, key, holder, timeToLive);
    return lock.acquire(waits, timeoutMs) ? Optional.of(lock) : Optional.empty();
  }
}
