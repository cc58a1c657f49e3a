package weft;

import com.google.protobuf.ByteString;
import com.google.protobuf.MessageLite;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import weft.WeftException.RetryClass;
import weft.v1.CallState;
import weft.v1.CallsGrpc;
import weft.v1.CancelCallRequest;
import weft.v1.GetCallRequest;
import weft.v1.QueuedCall;
import weft.v1.SubmitCallRequest;

/**
 * Calls that Weft stores, and makes when an instance is available. Created by {@link
 * WeftClient#calls}.
 *
 * <p>The service needs an idempotency window. A call that has failed is returned with its state and
 * error.
 *
 * <pre>{@code
 * QueuedCall call = client.calls().submit("shop.Cart", "Add", request).join();
 * ByteString reply = client.calls().await(call.getId(), timeout).join().getResponse().getBody();
 * }</pre>
 */
public final class CallQueue {
  private static final int POLL_MS_MAX = 5000;

  private final ConnectionManager connections;
  private final int timeoutMs;

  CallQueue(ConnectionManager connections, int timeoutMs) {
    this.connections = connections;
    this.timeoutMs = timeoutMs;
  }

  /** Returns a copy whose requests have this timeout instead of the client's request timeout. */
  public CallQueue withTimeout(Duration timeout) {
    return new CallQueue(connections, Errors.timeoutMs(timeout));
  }

  /** Stores a gRPC call once, also across a failover, and returns it with its ID. */
  public CompletableFuture<QueuedCall> submit(String service, String method, MessageLite request) {
    return submit(service, method, request.toByteArray(), _ -> {});
  }

  /**
   * Stores a call with options: {@code call -> call.setIdempotencyKey("order-7")}. The idempotency
   * key defaults to a random one.
   *
   * @param service {@code shop.Cart}, {@code thrift:Cart} or {@code http:shop}
   * @param method a gRPC or Thrift method such as {@code Add}, or an HTTP method
   * @param body the encoded request, of at most 1 MiB
   */
  public CompletableFuture<QueuedCall> submit(
      String service, String method, byte[] body, Consumer<SubmitCallRequest.Builder> options) {
    SubmitCallRequest.Builder request =
        SubmitCallRequest.newBuilder()
            .setService(service)
            .setNamespace(connections.settings.namespace())
            .setMethod(method)
            .setBody(ByteString.copyFrom(body));
    options.accept(request);
    if (request.getIdempotencyKey().isEmpty()) {
      request.setIdempotencyKey(UUID.randomUUID().toString());
    }
    return send(CallsGrpc.getSubmitCallMethod(), request.build(), timeoutMs);
  }

  /** Returns a call in its current state. Fails with {@code NOT_FOUND} after its window. */
  public CompletableFuture<QueuedCall> get(String id) {
    GetCallRequest request = GetCallRequest.newBuilder().setId(id).build();
    return send(CallsGrpc.getGetCallMethod(), request, timeoutMs);
  }

  /**
   * Returns a call once it has ended. Fails with {@code DEADLINE} after the timeout; the call then
   * stays queued.
   */
  public CompletableFuture<QueuedCall> await(String id, Duration timeout) {
    CompletableFuture<QueuedCall> result = new CompletableFuture<>();
    poll(id, Deadline.after(Errors.timeoutMs(timeout), TimeUnit.MILLISECONDS), result);
    return result;
  }

  /** Cancels a call. Fails with {@code FAILED_PRECONDITION} if it has started or expired. */
  public CompletableFuture<QueuedCall> cancel(String id) {
    CancelCallRequest request = CancelCallRequest.newBuilder().setId(id).build();
    return send(CallsGrpc.getCancelCallMethod(), request, timeoutMs);
  }

  private void poll(String id, Deadline deadline, CompletableFuture<QueuedCall> result) {
    long waitMs = Math.clamp(deadline.timeRemaining(TimeUnit.MILLISECONDS), 1, POLL_MS_MAX);
    GetCallRequest request = GetCallRequest.newBuilder().setId(id).setWaitMs((int) waitMs).build();
    send(CallsGrpc.getGetCallMethod(), request, waitMs + timeoutMs)
        .whenComplete((call, error) -> {
          if (error != null) {
            result.completeExceptionally(error);
          } else if (call.getState() != CallState.CALL_STATE_QUEUED
              && call.getState() != CallState.CALL_STATE_RUNNING) {
            result.complete(call);
          } else if (deadline.isExpired()) {
            result.completeExceptionally(
                Errors.deadline(RetryClass.IF_IDEMPOTENT, "the queued call did not finish"));
          } else if (!result.isDone()) {
            poll(id, deadline, result);
          }
        });
  }

  private <Q> CompletableFuture<QueuedCall> send(
      MethodDescriptor<Q, QueuedCall> method, Q request, long limitMs) {
    return connections.loop.expose(
        UnaryCall.idempotent(connections, method, request, limitMs).start());
  }
}
