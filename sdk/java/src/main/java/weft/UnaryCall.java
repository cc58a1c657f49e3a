package weft;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Deadline;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import weft.WeftException.RetryClass;

/** One request with its safe retries. The result completes on the event loop. */
final class UnaryCall<Q, R> {
  private final ConnectionManager connections;
  private final MethodDescriptor<Q, R> method;
  private final Q request;
  private final boolean isIdempotent;
  private final Deadline deadline;
  private final CompletableFuture<R> result = new CompletableFuture<>();
  private final Metadata headers = new Metadata();
  private int failures;

  private UnaryCall(
      ConnectionManager connections,
      MethodDescriptor<Q, R> method,
      Q request,
      boolean isIdempotent,
      long timeoutMs) {
    this.connections = connections;
    this.method = method;
    this.request = request;
    this.isIdempotent = isIdempotent;
    deadline = Deadline.after(timeoutMs, TimeUnit.MILLISECONDS);
  }

  /** Returns a request that may run more than once. */
  static <Q, R> UnaryCall<Q, R> idempotent(
      ConnectionManager connections, MethodDescriptor<Q, R> method, Q request, long timeoutMs) {
    return new UnaryCall<>(connections, method, request, true, timeoutMs);
  }

  /** Returns a request that is retried only if it did not take effect. */
  static <Q, R> UnaryCall<Q, R> atMostOnce(
      ConnectionManager connections, MethodDescriptor<Q, R> method, Q request, long timeoutMs) {
    return new UnaryCall<>(connections, method, request, false, timeoutMs);
  }

  UnaryCall<Q, R> header(String name, String value) {
    headers.put(Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER), value);
    return this;
  }

  CompletableFuture<R> start() {
    connections.loop.execute(this::attempt);
    return result;
  }

  private void attempt() {
    connections
        .connection(deadline.timeRemaining(TimeUnit.MILLISECONDS))
        .whenComplete((connection, error) -> {
          if (error == null) {
            send(connection);
          } else {
            result.completeExceptionally(error);
          }
        });
  }

  private void send(NodeConnection connection) {
    CallOptions options = CallOptions.DEFAULT.withExecutor(connections.loop).withDeadline(deadline);
    AuthenticatedCall<Q, R> call = connection.newCall(method, options);
    Metadata sent = new Metadata();
    sent.merge(headers);
    call.start(
        new ClientCall.Listener<>() {
          private R response;

          @Override
          public void onMessage(R message) {
            response = message;
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            if (status.isOk() && response != null) {
              result.complete(response);
            } else {
              retryOrFail(connection, call.errorOf(status, trailers));
            }
          }
        },
        sent);
    call.request(2);
    call.sendMessage(request);
    call.halfClose();
  }

  private void retryOrFail(NodeConnection connection, WeftException error) {
    connections.report(connection, error);
    boolean isSafe = isIdempotent ? error.isRetryable() : error.retry() == RetryClass.SAME;
    long delayMs = Math.max(EventLoop.backoffMs(failures++), error.retryAfter().toMillis());
    if (isSafe && delayMs < deadline.timeRemaining(TimeUnit.MILLISECONDS)) {
      connections.loop.after(delayMs, this::attempt);
    } else {
      result.completeExceptionally(error);
    }
  }
}
