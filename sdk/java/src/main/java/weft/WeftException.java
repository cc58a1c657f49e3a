package weft;

import java.time.Duration;
import java.util.Optional;

/** A failed operation. Futures fail with it, so {@code join()} throws it as the cause. */
public final class WeftException extends RuntimeException {
  private static final long serialVersionUID = 1L;

  /** The reason for a failure. The manual's error reference describes the codes of the nodes. */
  public enum Code {
    INVALID_ARGUMENT,
    UNKNOWN_TOPIC,
    UNKNOWN_GROUP,
    TOPIC_EXISTS,
    UNKNOWN_PARTITION,
    TOO_LARGE,
    SEQUENCE_GAP,
    PRODUCER_FENCED,
    OFFSET_TRIMMED,
    NOT_OWNER,
    NO_OWNER,
    OUTCOME_UNKNOWN,
    OVERLOADED,
    DISK_FULL,
    STALE_EPOCH,
    CORRUPT,
    NOT_READY,
    FEATURE_LEVEL,
    NOT_FOUND,
    FAILED_PRECONDITION,
    DEADLINE,
    INTERNAL,
    UNKNOWN_SERVICE,
    NO_INSTANCE,
    UNREACHABLE,
    LOOP,
    NODE_REFUSED,
    NO_RESPONDER,
    SCHEMA_MISMATCH,
    UNAUTHENTICATED,
    PERMISSION_DENIED,
    CONDITION_FAILED,
    /** The TLS handshake failed, for example because a certificate is not trusted. */
    TLS,
    /** The client, producer or consumer was closed. */
    CLOSED,
    /** The calling thread was interrupted. Its interrupt flag remains set. */
    INTERRUPTED,
    /** A newer node returned a code that this version of the SDK does not know. */
    UNRECOGNIZED,
    // Add codes at the end, because programs may have stored the ordinals.
    CALL_IN_PROGRESS,
    IDEMPOTENCY_KEY_REUSED
  }

  /** Whether a failed operation may be retried. */
  public enum RetryClass {
    /** The same request will fail again. */
    NEVER,
    /** The request did not take effect, so a retry is safe. */
    SAME,
    /** The outcome is unknown, so retry only an idempotent request. */
    IF_IDEMPOTENT
  }

  private final Code code;
  private final RetryClass retry;
  private final String detail;
  private final String limit;
  private final long limitMax;
  private final long retryAfterMs;

  WeftException(Code code, RetryClass retry, String detail) {
    this(code, retry, detail, "", 0, 0);
  }

  WeftException(
      Code code, RetryClass retry, String detail, String limit, long limitMax, long retryAfterMs) {
    super(code + ": " + detail);
    this.code = code;
    this.retry = retry;
    this.detail = detail;
    this.limit = limit;
    this.limitMax = limitMax;
    this.retryAfterMs = retryAfterMs;
  }

  /**
   * Returns the error behind an exception from a future, or from a stub on {@link
   * WeftClient#channel}. Any other exception becomes {@code INTERNAL}.
   */
  public static WeftException from(Throwable thrown) {
    return Errors.fromThrowable(thrown);
  }

  /** Returns the reason for the failure. */
  public Code code() {
    return code;
  }

  /** Returns whether the operation may be retried. */
  public RetryClass retry() {
    return retry;
  }

  /** Returns the name of the exceeded limit, such as {@code event_bytes_max}. */
  public Optional<String> limit() {
    return limit.isEmpty() ? Optional.empty() : Optional.of(limit);
  }

  /** Returns the value of {@link #limit()}, or 0 if there is none. */
  public long limitMax() {
    return limitMax;
  }

  /** Returns how long to wait before a retry, or zero if the node did not specify it. */
  public Duration retryAfter() {
    return Duration.ofMillis(retryAfterMs);
  }

  String detail() {
    return detail;
  }

  boolean isRetryable() {
    return retry != RetryClass.NEVER;
  }

  /** Returns whether a node rejected a token that the token file replaces. */
  boolean isStaleToken() {
    return code == Code.UNAUTHENTICATED && isRetryable();
  }

  boolean isAccessError() {
    return code == Code.UNAUTHENTICATED && !isStaleToken() || code == Code.PERMISSION_DENIED;
  }

  /** Returns a copy with the current thread's stack trace, which shows the application's call. */
  WeftException rethrown() {
    WeftException copy = new WeftException(code, retry, detail, limit, limitMax, retryAfterMs);
    copy.initCause(getCause());
    return copy;
  }
}
