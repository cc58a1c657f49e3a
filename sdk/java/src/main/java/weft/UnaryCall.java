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
  private int failures;

  UnaryCall(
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

  /** Starts a request that may run more than once. */
  static <Q, R> CompletableFuture<R> idempotent(
      ConnectionManager connections, MethodDescriptor<Q, R> method, Q request) {
    int timeoutMs = connections.settings.requestTimeoutMs();
    return new UnaryCall<>(connections, method, request, true, timeoutMs).start();
  }

  /** Starts a request that is retried only if it did not take effect. */
  static <Q, R> CompletableFuture<R> atMostOnce(
      ConnectionManager connections, MethodDescriptor<Q, R> method, Q request) {
    int timeoutMs = connections.settings.requestTimeoutMs();
    return new UnaryCall<>(connections, method, request, false, timeoutMs).start();
  }

  CompletableFuture<R> start() {
    connections.loop.execute(this::attempt);
    return result;
  }

  private void attempt() {
    connections
        .connection(deadline.timeRemaining(TimeUnit.MILLISECONDS))
        .whenComplete(
            (connection, error) -> {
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
              retryOrFail(connection, call.classify(Errors.fromStatus(status, trailers)));
            }
          }
        },
        new Metadata());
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
