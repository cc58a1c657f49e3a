package weft;

import static java.nio.charset.StandardCharsets.UTF_8;

import io.grpc.Metadata;
import io.grpc.Status;
import java.security.cert.CertificateException;
import java.time.Duration;
import java.util.Locale;
import java.util.concurrent.TimeUnit;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLHandshakeException;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;

/** Creates {@link WeftException}s from protocol errors, gRPC statuses and local failures. */
final class Errors {
  private static final int REASON_BYTES_MAX = 1024;

  private Errors() {}

  static WeftException fromProto(weft.v1.Error error) {
    return new WeftException(
        code(error.getCode().name().replace("ERROR_CODE_", "")),
        retry(error.getRetry().name().replace("RETRY_", "")),
        error.getMessage(),
        error.getLimit(),
        error.getLimitMax(),
        Integer.toUnsignedLong(error.getRetryAfterMs()));
  }

  static WeftException fromStatus(Status status, Metadata trailers) {
    String code = trailer(trailers, "weft-code");
    if (!code.isEmpty()) {
      return new WeftException(
          code(code),
          retry(trailer(trailers, "weft-retry")),
          String.valueOf(status.getDescription()),
          trailer(trailers, "weft-limit"),
          number(trailer(trailers, "weft-limit-max")),
          number(trailer(trailers, "weft-retry-after-ms")));
    }
    WeftException error = ClassPath.find(status.getCause());
    if (error == null) {
      error = fromTransport(status);
      error.initCause(status.getCause());
    }
    return error;
  }

  static WeftException fromThrowable(Throwable thrown) {
    for (Throwable cause = thrown; cause != null; cause = cause.getCause()) {
      if (cause instanceof WeftException error) {
        return error;
      }
    }
    Metadata trailers = Status.trailersFromThrowable(thrown);
    if (trailers != null) {
      return fromStatus(Status.fromThrowable(thrown), trailers);
    }
    WeftException error = new WeftException(Code.INTERNAL, RetryClass.IF_IDEMPOTENT, "" + thrown);
    error.initCause(thrown);
    return error;
  }

  private static WeftException fromTransport(Status status) {
    String text = status.getDescription() == null ? "the stream ended" : status.getDescription();
    // grpc-java reports the HTTP/2 error code of a reset only as text.
    if (text.contains("INADEQUATE_SECURITY")) {
      return permanent(Code.TLS, "the node requires TLS; use https:// or set WEFT_TLS_CA");
    }
    boolean isTlsFailure = false;
    for (Throwable cause = status.getCause(); cause != null; cause = cause.getCause()) {
      isTlsFailure |= isTlsFailure(cause);
      text = cause.getMessage() == null ? text : cause.getMessage();
    }
    if (isTlsFailure) {
      String remedy = "; check that the node uses TLS, and the CA and client certificate";
      return permanent(Code.TLS, "the TLS handshake failed: " + text + remedy);
    }
    return switch (status.getCode()) {
      case UNAUTHENTICATED -> permanent(Code.UNAUTHENTICATED, text);
      case PERMISSION_DENIED -> permanent(Code.PERMISSION_DENIED, text);
      case UNIMPLEMENTED -> permanent(Code.FEATURE_LEVEL, "the server lacks this method: " + text);
      case OUT_OF_RANGE -> permanent(Code.TOO_LARGE, text);
      case DEADLINE_EXCEEDED -> new WeftException(Code.DEADLINE, RetryClass.IF_IDEMPOTENT, text);
      case INVALID_ARGUMENT, NOT_FOUND, FAILED_PRECONDITION ->
          permanent(code(status.getCode().name()), text);
      default -> new WeftException(Code.UNREACHABLE, RetryClass.IF_IDEMPOTENT, text);
    };
  }

  private static boolean isTlsFailure(Throwable cause) {
    String text = String.valueOf(cause).toLowerCase(Locale.ROOT);
    if (cause instanceof SSLHandshakeException) {
      // A node that stops in the middle of a handshake is unreachable, not misconfigured.
      return !text.contains("closed") && !text.contains("timed out");
    }
    return cause instanceof CertificateException
        || cause instanceof SSLException && (text.contains("alert") || text.contains("notssl"));
  }

  static WeftException permanent(Code code, String text) {
    return new WeftException(code, RetryClass.NEVER, text);
  }

  static WeftException invalid(String text) {
    return permanent(Code.INVALID_ARGUMENT, text);
  }

  static WeftException closed(String object) {
    return permanent(Code.CLOSED, "the " + object + " is closed");
  }

  static WeftException unreachable(String text) {
    return new WeftException(Code.UNREACHABLE, RetryClass.SAME, text);
  }

  static WeftException deadline(RetryClass retry, String problem) {
    return new WeftException(Code.DEADLINE, retry, problem + " within the timeout");
  }

  static WeftException tooLarge(String object, long bytes, String limit, long max) {
    String text = "the %s has %d bytes, but %s is %d; send less data";
    return new WeftException(
        Code.TOO_LARGE, RetryClass.NEVER, text.formatted(object, bytes, limit, max), limit, max, 0);
  }

  /** Restores the interrupt flag, and returns the error to report. */
  static WeftException interrupted(RetryClass retry) {
    Thread.currentThread().interrupt();
    return new WeftException(Code.INTERRUPTED, retry, "the thread was interrupted while waiting");
  }

  static int inRange(String name, long value, int min, int max) {
    if (value < min || value > max) {
      throw invalid(name + " is " + value + "; use a value from " + min + " to " + max);
    }
    return (int) value;
  }

  /** Converts a duration to milliseconds, and checks its range. */
  static int millis(String name, Duration value, int min, int max) {
    if (value.compareTo(Duration.ofMillis(min)) < 0
        || value.compareTo(Duration.ofMillis(max)) > 0) {
      throw invalid(name + " is " + value + "; use a duration from " + min + " to " + max + " ms");
    }
    return (int) value.toMillis();
  }

  /** Converts the timeout of one operation. One of more than 24 days is shortened to that. */
  static int timeoutMs(Duration timeout) {
    if (timeout.isNegative() || timeout.isZero()) {
      throw invalid("the timeout is " + timeout + "; use a positive duration");
    }
    return Math.clamp(TimeUnit.MILLISECONDS.convert(timeout), 1, Integer.MAX_VALUE);
  }

  private static Code code(String name) {
    try {
      return Code.valueOf(name);
    } catch (IllegalArgumentException unknown) {
      return Code.UNRECOGNIZED;
    }
  }

  private static RetryClass retry(String name) {
    return switch (name) {
      case "SAME" -> RetryClass.SAME;
      case "IF_IDEMPOTENT" -> RetryClass.IF_IDEMPOTENT;
      default -> RetryClass.NEVER;
    };
  }

  private static String trailer(Metadata trailers, String name) {
    String value = trailers.get(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER));
    return value == null ? "" : value;
  }

  private static long number(String text) {
    return text.matches("[0-9]{1,18}") ? Long.parseLong(text) : 0;
  }

  /** Returns a reason such as {@code IOException: no card (Billing.java:12 in charge)}. */
  static String describeFailure(Throwable error) {
    String location = "";
    for (StackTraceElement frame : error.getStackTrace()) {
      // The JDK's own frames, such as that of Integer.parseInt, do not show the caller.
      if (frame.getModuleName() == null || !frame.getModuleName().startsWith("java.")) {
        location =
            " (%s:%s in %s)"
                .formatted(frame.getFileName(), frame.getLineNumber(), frame.getMethodName());
        break;
      }
    }
    String type = error.getClass().getName().replaceFirst(".*\\.", "");
    String text = error.getMessage() == null ? type : type + ": " + error.getMessage();
    // The node keeps 1,024 bytes, which must include the location. A cut character becomes 3 bytes.
    byte[] bytes = text.getBytes(UTF_8);
    int room = Math.max(0, REASON_BYTES_MAX - 2 - location.getBytes(UTF_8).length);
    return new String(bytes, 0, Math.min(bytes.length, room), UTF_8) + location;
  }
}
