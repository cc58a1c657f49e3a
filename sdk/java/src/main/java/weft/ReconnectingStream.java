package weft;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.lang.System.Logger.Level;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import weft.WeftException.Code;
import weft.WeftException.RetryClass;

/** A stream that is opened again after each retryable failure. Confined to the event loop. */
abstract class ReconnectingStream<Q, R> {
  final ConnectionManager connections;
  final EventLoop loop;

  private final MethodDescriptor<Q, R> method;
  private final Q keepAlive;
  private final StreamMonitor monitor = new StreamMonitor();
  private AuthenticatedCall<Q, R> call;
  private NodeConnection callConnection;
  private Future<?> monitorTimer;
  private Future<?> pendingOpen;
  private boolean isReading;
  private boolean isHalfClosed;
  private boolean isStopped;
  private boolean isParked;
  private boolean hasOpened;
  private int failures;
  private WeftException lastError;

  /** {@code keepAlive} is a request without effect, or null if the method takes one request. */
  ReconnectingStream(ConnectionManager connections, MethodDescriptor<Q, R> method, Q keepAlive) {
    this.connections = connections;
    this.method = method;
    this.keepAlive = keepAlive;
    loop = connections.loop;
  }

  /** Returns the first message of each stream, which must enable heartbeats. */
  abstract Q openRequest();

  abstract void onResponse(R response);

  /** Called when a stream has ended. Returns whether to open another. */
  abstract boolean onLost(WeftException error);

  /** Called once, when no further stream will be opened because of an error. */
  abstract void onFailed(WeftException error);

  /** Returns false to stop reading until {@link #read()} is called. */
  boolean wantsMore() {
    return true;
  }

  /** Returns false to open no further stream until {@link #unpark()} is called. */
  boolean wantsStream() {
    return true;
  }

  /** Returns whether to compress requests. */
  boolean wantsCompression() {
    return false;
  }

  final void unpark() {
    if (isParked) {
      start();
    }
  }

  final void start() {
    isParked = !wantsStream();
    if (isStopped || isParked) {
      return;
    }
    CompletableFuture<NodeConnection> waiter = connections.connection();
    pendingOpen = waiter;
    waiter.whenComplete((connection, error) -> {
      if (error == null) {
        open(connection);
      } else if (error instanceof WeftException rejection) {
        restart(rejection);
      }
    });
  }

  final void stop() {
    isStopped = true;
    EventLoop.cancel(pendingOpen);
    cancelCall();
  }

  final void fail(WeftException error) {
    if (!isStopped) {
      stop();
      onFailed(error);
    }
  }

  final boolean isStopped() {
    return isStopped;
  }

  final void send(Q request) {
    call.sendMessage(request);
  }

  final void halfClose() {
    isHalfClosed = true;
    call.halfClose();
  }

  /** Keeps the current call's connection open after its replacement, while the call is live. */
  final void keepConnection() {
    callConnection.consumers().add(monitor);
  }

  final void read() {
    if (call != null && !isReading && wantsMore()) {
      isReading = true;
      call.request(1);
    }
  }

  /** Makes the rejection of the stream's token retryable if the token file has been rotated. */
  final WeftException classify(WeftException error) {
    return call == null ? error : call.classify(error);
  }

  /** Returns whether a subscription should open another stream after an error. */
  final boolean isRecoverable(WeftException error) {
    return hasOpened ? connections.isRecoverable(error) : error.isRetryable();
  }

  /** Resets the backoff. */
  final void markHealthy() {
    hasOpened = true;
    failures = 0;
    lastError = null;
  }

  /** Returns the best explanation of why the stream is not open. */
  final WeftException problem() {
    if (connections.current() == null) {
      return connections.unreachable();
    }
    return lastError == null ? Errors.unreachable("the node did not respond in time") : lastError;
  }

  /** Abandons the current stream as if it had ended with this error. */
  final void restart(WeftException error) {
    if (call != null) {
      connections.report(callConnection, error);
    }
    cancelCall();
    lastError = error;
    if (!onLost(error)) {
      fail(error);
      return;
    }
    if (failures % 30 == 5) {
      String name = method.getBareMethodName();
      EventLoop.LOG.log(Level.WARNING, name + " keeps failing; retrying: " + error.getMessage());
    }
    long delayMs = Math.max(EventLoop.backoffMs(failures++), error.retryAfter().toMillis());
    pendingOpen = loop.after(delayMs, this::start);
  }

  private void cancelCall() {
    if (call != null) {
      call.cancel("the client closed the stream", null);
      call = null;
      EventLoop.cancel(monitorTimer);
      callConnection.consumers().remove(monitor);
    }
  }

  private void checkActivity() {
    if (!monitor.tick(isReading)) {
      String problem = "the node does not respond";
      restart(new WeftException(Code.UNREACHABLE, RetryClass.IF_IDEMPOTENT, problem));
    } else if (monitor.isKeepAliveDue() && !isHalfClosed) {
      send(keepAlive);
    }
  }

  private void open(NodeConnection connection) {
    CallOptions options = CallOptions.DEFAULT.withExecutor(loop);
    AuthenticatedCall<Q, R> opened =
        connection.newCall(method, wantsCompression() ? options.withCompression("gzip") : options);
    call = opened;
    callConnection = connection;
    isReading = false;
    isHalfClosed = false;
    monitor.onCallStarted();
    monitorTimer = loop.every(StreamMonitor.TICK_MS, this::checkActivity);
    opened.start(
        new ClientCall.Listener<>() {
          @Override
          public void onMessage(R response) {
            if (call == opened) {
              isReading = false;
              monitor.onResponse();
              onResponse(response);
              read();
            }
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            if (call != opened) {
              return;
            }
            restart(opened.errorOf(status, trailers));
          }
        },
        new Metadata());
    opened.sendMessage(openRequest());
    if (method.getType().clientSendsOneMessage()) {
      halfClose();
    }
    read();
  }
}
