package weft;

import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Context;
import io.grpc.Deadline;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/** Starts each call on the current connection, and holds new calls during a failover. */
final class FailoverChannel extends Channel {
  private static final Metadata.Key<String> NAMESPACE =
      Metadata.Key.of("weft-namespace", Metadata.ASCII_STRING_MARSHALLER);

  private final ConnectionManager connections;

  FailoverChannel(ConnectionManager connections) {
    this.connections = connections;
  }

  @Override
  public String authority() {
    return connections.settings.seeds().getFirst().toString();
  }

  @Override
  public <Q, R> ClientCall<Q, R> newCall(MethodDescriptor<Q, R> method, CallOptions options) {
    return new DeferredCall<>(method, options);
  }

  private static Status status(Throwable error) {
    Status status = Status.UNAVAILABLE;
    if (error instanceof WeftException failure && failure.isAccessError()) {
      status = Status.Code.valueOf(failure.code().name()).toStatus();
    }
    return status.withDescription(error.getMessage()).withCause(error);
  }

  /** Returns a listener that also has the connection replaced if an error calls for that. */
  private <R> ClientCall.Listener<R> reporting(
      NodeConnection connection, ClientCall.Listener<R> listener) {
    return new SimpleForwardingClientCallListener<>(listener) {
      @Override
      public void onClose(Status status, Metadata trailers) {
        if (!status.isOk()) {
          WeftException error = Errors.fromStatus(status, trailers);
          connections.loop.execute(() -> connections.report(connection, error));
        }
        super.onClose(status, trailers);
      }
    };
  }

  /** Records the operations on a call until there is a connection to replay them on. */
  private final class DeferredCall<Q, R> extends ClientCall<Q, R> {
    private final MethodDescriptor<Q, R> method;
    private final CallOptions options;
    private final Context context = Context.current();
    private final Queue<Consumer<ClientCall<Q, R>>> operations = new ArrayDeque<>();
    private final CompletableFuture<NodeConnection> ready = new CompletableFuture<>();
    private volatile ClientCall<Q, R> started;
    private volatile ClientCall<Q, R> delegate;
    private boolean hasFailed;

    DeferredCall(MethodDescriptor<Q, R> method, CallOptions options) {
      this.method = method;
      this.options = options;
    }

    @Override
    public void start(Listener<R> listener, Metadata headers) {
      String namespace = connections.settings.namespace();
      if (!namespace.isEmpty() && !headers.containsKey(NAMESPACE)) {
        headers.put(NAMESPACE, namespace);
      }
      NodeConnection current = connections.current();
      if (current != null) {
        context.run(() -> replay(current, listener, headers));
        return;
      }
      connections.loop.execute(this::awaitConnection);
      ready.whenCompleteAsync(
          (connection, error) -> {
            if (error == null) {
              context.run(() -> replay(connection, listener, headers));
            } else {
              fail(listener, error);
            }
          },
          connections.loop.callbacks);
    }

    private Deadline deadline() {
      Deadline own = options.getDeadline();
      Deadline inherited = context.getDeadline();
      return own == null ? inherited : inherited == null ? own : own.minimum(inherited);
    }

    private void awaitConnection() {
      Deadline deadline = deadline();
      long timeoutMs =
          deadline == null
              ? connections.settings.requestTimeoutMs()
              : deadline.timeRemaining(TimeUnit.MILLISECONDS) + 1;
      CompletableFuture<NodeConnection> waiter = connections.connection(timeoutMs);
      waiter.whenComplete((connection, error) -> {
        if (error == null) {
          ready.complete(connection);
        } else {
          ready.completeExceptionally(error);
        }
      });
      ready.whenCompleteAsync((_, _) -> waiter.cancel(false), connections.loop);
    }

    private void replay(NodeConnection connection, Listener<R> listener, Metadata headers) {
      ClientCall<Q, R> call = connection.newCallInContext(method, options);
      started = call;
      call.start(reporting(connection, listener), headers);
      while (true) {
        Consumer<ClientCall<Q, R>> operation;
        synchronized (this) {
          operation = operations.poll();
          if (operation == null) {
            delegate = call;
            return;
          }
        }
        try {
          operation.accept(call);
        } catch (RuntimeException error) {
          call.cancel("the request could not be sent", error);
        }
      }
    }

    private void fail(Listener<R> listener, Throwable error) {
      synchronized (this) {
        hasFailed = true;
        operations.clear();
      }
      Status status = ready.isCancelled() ? Status.CANCELLED : status(error);
      Deadline deadline = deadline();
      boolean isLate = deadline != null && deadline.isExpired();
      Status result = isLate ? Status.DEADLINE_EXCEEDED.withCause(error) : status;
      Executor executor = options.getExecutor() == null ? Runnable::run : options.getExecutor();
      executor.execute(context.wrap(() -> listener.onClose(result, new Metadata())));
    }

    private void apply(Consumer<ClientCall<Q, R>> operation) {
      synchronized (this) {
        if (delegate == null) {
          if (!hasFailed) {
            operations.add(operation);
          }
          return;
        }
      }
      operation.accept(delegate);
    }

    @Override
    public void request(int count) {
      apply(call -> call.request(count));
    }

    @Override
    public void cancel(String message, Throwable cause) {
      apply(call -> call.cancel(message, cause));
      ready.cancel(false);
    }

    @Override
    public void halfClose() {
      apply(ClientCall::halfClose);
    }

    @Override
    public void sendMessage(Q message) {
      apply(call -> call.sendMessage(message));
    }

    @Override
    public void setMessageCompression(boolean isEnabled) {
      apply(call -> call.setMessageCompression(isEnabled));
    }

    @Override
    public boolean isReady() {
      // The call can signal readiness during the replay, and would not signal it again.
      ClientCall<Q, R> call = started;
      return call != null && call.isReady();
    }

    @Override
    public Attributes getAttributes() {
      ClientCall<Q, R> call = started;
      return call == null ? Attributes.EMPTY : call.getAttributes();
    }
  }
}
