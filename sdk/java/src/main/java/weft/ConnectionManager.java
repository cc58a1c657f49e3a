package weft;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.Status;
import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Consumer;
import java.util.function.Supplier;
import weft.WeftException.Code;
import weft.v1.ClusterGrpc;
import weft.v1.Member;
import weft.v1.MemberState;
import weft.v1.OnRedirect;
import weft.v1.WatchMembersRequest;
import weft.v1.WatchMembersResponse;

/**
 * Keeps one connection up, and replaces it when its node fails. No error stops it, because
 * certificates, tokens and permissions can all be corrected while the client runs. Confined to the
 * event loop.
 */
final class ConnectionManager {
  private static final int HEARTBEAT_MS = 500;
  private static final int TICK_MS = 250;
  private static final int SILENT_TICKS_MAX = 10;
  private static final int CONNECT_TICKS = 4;
  private static final int CONNECT_TICKS_MAX = 20;
  private static final int DRAIN_MS = 5000;
  private static final int MEMBERS_MAX = 256;
  private static final int REMEMBERED_WARNINGS_MAX = 1000;
  private static final Metadata.Key<String> REDIRECT =
      Metadata.Key.of("weft-redirect", Metadata.ASCII_STRING_MARSHALLER);

  /** False until the JVM's first attempt has ended, which is slow because it loads Netty. */
  private static volatile boolean isWarm;

  final EventLoop loop = new EventLoop();
  final ClientSettings settings;
  final StateTracker state;

  /** Tasks to run after each new connection. */
  final Set<Runnable> reconnectListeners = new LinkedHashSet<>();

  private final Set<CompletableFuture<NodeConnection>> waiters = new LinkedHashSet<>();
  private final Set<ManagedChannel> draining = new HashSet<>();
  private final Set<String> warnings = new HashSet<>();
  private final ZonePreference zone = new ZonePreference();
  private List<ServerAddress> learned = List.of();
  private ConnectionRound round;
  private Endpoint lost;
  private int failedRounds;
  private MemberWatch watch;
  private String lastProblem = "no node has responded";
  private boolean isClosed;

  /** The error of the latest round, if operations should fail with it instead of waiting. */
  private WeftException rejection;

  private volatile NodeConnection current;

  ConnectionManager(ClientSettings settings) {
    this.settings = settings;
    state = new StateTracker(loop, settings.stateListener());
    loop.execute(this::startRound);
  }

  /** Logs a node's warnings about a subscription once, because each reconnection repeats them. */
  void logWarnings(List<String> received) {
    for (String warning : received) {
      if (warnings.size() == REMEMBERED_WARNINGS_MAX) {
        warnings.clear();
      }
      if (warnings.add(warning)) {
        EventLoop.LOG.log(Level.WARNING, warning);
      }
    }
  }

  /** Returns the connection, or null during a failover. Any thread may call this. */
  NodeConnection current() {
    return current;
  }

  /** Waits for a connection. Cancel the future on the loop to stop waiting. */
  CompletableFuture<NodeConnection> connection() {
    if (isClosed) {
      return CompletableFuture.failedFuture(Errors.closed("client"));
    }
    if (rejection != null) {
      return CompletableFuture.failedFuture(rejection);
    }
    if (current != null) {
      return CompletableFuture.completedFuture(current);
    }
    CompletableFuture<NodeConnection> waiter = new CompletableFuture<>();
    waiters.add(waiter);
    waiter.whenComplete((_, _) -> waiters.remove(waiter));
    return waiter;
  }

  /** Waits for a connection, and fails with UNREACHABLE after a timeout. */
  CompletableFuture<NodeConnection> connection(long timeoutMs) {
    CompletableFuture<NodeConnection> waiter = connection();
    if (!waiter.isDone()) {
      Runnable fail = () -> waiter.completeExceptionally(unreachable());
      Future<?> timer =
          isWarm ? loop.after(timeoutMs, fail) : ColdStartTimer.start(loop, timeoutMs, fail);
      waiter.whenComplete((_, _) -> timer.cancel(false));
    }
    return waiter;
  }

  WeftException unreachable() {
    return Errors.unreachable(
        "no node is reachable (" + lastProblem + "); check the addresses and TLS settings");
  }

  /** Reconnects if a call has failed because the node is not ready, or a proxy rejects it. */
  void report(NodeConnection connection, WeftException error) {
    boolean isRejected = error.code() == Code.UNREACHABLE && isProxyRejection(error.detail());
    if ((error.code() == Code.NOT_READY || isRejected) && connection == current) {
      watch.end(error);
    }
  }

  /** nginx completes the handshake with an expired certificate, and then responds with 400. */
  private static boolean isProxyRejection(String description) {
    return description != null && description.startsWith("HTTP status code 400");
  }

  /**
   * Returns whether a subscription that has opened before should wait for an error to be corrected.
   */
  boolean isRecoverable(WeftException error) {
    if (error.code() == Code.UNAUTHENTICATED && !error.isRetryable()) {
      return settings.canCredentialsChange();
    }
    return error.isRetryable() || error == rejection;
  }

  void close() {
    isClosed = true;
    WeftException error = Errors.closed("client");
    if (watch != null) {
      watch.end(error);
    }
    failWaiters(error);
    draining.forEach(ManagedChannel::shutdownNow);
    if (state.get() != null) {
      state.set(ConnectionState.CLOSED, null);
    }
  }

  private void failWaiters(WeftException error) {
    List.copyOf(waiters).forEach(waiter -> waiter.completeExceptionally(error));
  }

  private void startRound() {
    planRound();
    tryNextNode();
  }

  private void planRound() {
    round = new ConnectionRound(settings.seeds(), learned, lost);
    zone.firstChoices().forEach(round::prefer);
  }

  private void tryNextNode() {
    if (isClosed) {
      return;
    }
    if (!round.untriedEndpoints.isEmpty()) {
      Endpoint endpoint = round.untriedEndpoints.remove();
      Supplier<NodeConnection> create =
          () -> NodeConnection.create(endpoint, settings, loop.workers);
      continueAfter(
          CompletableFuture.supplyAsync(create, loop.workers), endpoint.address(), this::attempt);
    } else if (!round.untried.isEmpty()) {
      resolve(round.untried.remove());
    } else {
      endRound();
    }
  }

  /** A DNS outage must not keep the client from the nodes that it knows by IP address. */
  private void resolve(ServerAddress address) {
    CompletableFuture<List<Endpoint>> lookup =
        CompletableFuture.supplyAsync(
            () -> Endpoint.resolve(address, settings.resolver()), loop.workers);
    Future<?> timer =
        loop.after(
            (long) connectTicks() * TICK_MS,
            () -> lookup.completeExceptionally(Errors.unreachable("the name lookup timed out")));
    lookup.whenComplete((_, _) -> timer.cancel(false));
    continueAfter(
        lookup,
        address,
        endpoints -> {
          round.onResolved(endpoints);
          tryNextNode();
        });
  }

  private int connectTicks() {
    int doublings = isWarm ? Math.min(failedRounds, 3) : 2;
    return Math.min(CONNECT_TICKS << doublings, CONNECT_TICKS_MAX);
  }

  /**
   * Continues an attempt on the loop. If the step or its continuation throws, the attempt has
   * failed.
   */
  private <T> void continueAfter(
      CompletableFuture<T> step, ServerAddress address, Consumer<T> continuation) {
    step.thenAcceptAsync(continuation, loop)
        .whenCompleteAsync(
            (_, error) -> {
              if (error != null) {
                onAttemptFailed(address, explain(error.getCause()));
              }
            },
            loop);
  }

  private static WeftException explain(Throwable cause) {
    if (cause instanceof WeftException error) {
      return error;
    }
    WeftException error = ClassPath.find(cause);
    if (error == null) {
      error =
          Errors.invalid(
              "gRPC cannot use the address or a TLS file ("
                  + cause
                  + "); use PEM files and an unencrypted PKCS #8 key, and merge"
                  + " META-INF/services in a shaded jar");
      error.initCause(cause);
    }
    return error;
  }

  private void attempt(NodeConnection connection) {
    try {
      if (!isClosed) {
        MemberWatch started = new MemberWatch(connection);
        started.start();
        watch = started;
      }
    } finally {
      if (watch == null) {
        connection.channel().shutdownNow();
      }
    }
  }

  private void onAttemptFailed(ServerAddress address, WeftException error) {
    lastProblem = address + ": " + error.detail();
    round.onFailure(address, error);
    tryNextNode();
  }

  private void endRound() {
    rejection = round.rejection();
    if (lost != null && failedRounds % 30 == 0) {
      String problem = rejection == null ? lastProblem : rejection.getMessage();
      EventLoop.LOG.log(Level.WARNING, "cannot connect to a Weft node; retrying (" + problem + ")");
    }
    loop.after(EventLoop.backoffMs(failedRounds++), this::startRound);
    if (rejection != null) {
      failWaiters(rejection);
    }
  }

  private void learn(List<Member> members) {
    List<ServerAddress> addresses = new ArrayList<>();
    zone.addresses.clear();
    for (Member member : members) {
      // A node that is cut off lists its peers as down, but this client may still reach them.
      if (member.getState() != MemberState.MEMBER_STATE_LEFT && addresses.size() < MEMBERS_MAX) {
        try {
          ServerAddress address = ServerAddress.parse(member.getClientAddress());
          addresses.add(address);
          boolean isNear = !settings.zone().isEmpty() && settings.zone().equals(member.getZone());
          if (isNear && member.getState() == MemberState.MEMBER_STATE_ALIVE) {
            zone.addresses.add(address);
          }
        } catch (WeftException invalid) {
          EventLoop.LOG.log(Level.DEBUG, "a member has no usable client address", invalid);
        }
      }
    }
    learned = addresses;
  }

  /** The WatchMembers stream of one connection, whose heartbeats show that the node is alive. */
  private final class MemberWatch extends ClientCall.Listener<WatchMembersResponse> {
    private final NodeConnection connection;
    private AuthenticatedCall<WatchMembersRequest, WatchMembersResponse> call;
    private Future<?> watchdog;
    private boolean hasResponded;

    /** Ticks are counted, not elapsed time, so that a pause of this process is not a timeout. */
    private int ticksLeft;

    MemberWatch(NodeConnection connection) {
      this.connection = connection;
    }

    void start() {
      ticksLeft = connectTicks();
      CallOptions options = CallOptions.DEFAULT.withExecutor(loop);
      call = connection.newCall(ClusterGrpc.getWatchMembersMethod(), options);
      call.start(this, new Metadata());
      OnRedirect onRedirect =
          settings.ignoreRedirects() ? OnRedirect.ON_REDIRECT_STAY : OnRedirect.ON_REDIRECT_FOLLOW;
      call.sendMessage(
          WatchMembersRequest.newBuilder()
              .setHeartbeatMs(HEARTBEAT_MS)
              .setOnRedirect(onRedirect)
              .build());
      call.halfClose();
      call.request(1);
      watchdog = loop.every(TICK_MS, this::tick);
    }

    private void tick() {
      if (--ticksLeft <= 0) {
        end(Errors.unreachable("the node does not respond"));
      }
    }

    @Override
    public void onMessage(WatchMembersResponse response) {
      if (watch != this) {
        return;
      }
      isWarm = true;
      ticksLeft = SILENT_TICKS_MAX;
      call.request(1);
      if (!response.getHeartbeat() && !settings.seedsOnly()) {
        learn(response.getMembersList());
      }
      if (zone.shouldLeave(connection.endpoint().address())) {
        planRound();
        end(Errors.unreachable("the client is returning to its zone"));
        return;
      }
      if (!hasResponded) {
        hasResponded = true;
        ReleaseCheck.start(connection, loop, this::onReleaseChecked);
      }
    }

    private void onReleaseChecked(WeftException error) {
      if (error != null) {
        end(error);
      } else if (watch == this) {
        adopt();
      }
    }

    private void adopt() {
      current = connection;
      rejection = null;
      failedRounds = 0;
      if (lost != null) {
        EventLoop.LOG.log(
            Level.INFO, "connected to the Weft node " + connection.endpoint().address());
      }
      state.set(ConnectionState.CONNECTED, null);
      List.copyOf(waiters).forEach(waiter -> waiter.complete(connection));
      List.copyOf(reconnectListeners).forEach(Runnable::run);
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      String redirect = trailers.get(REDIRECT);
      if (redirect != null && watch == this && !settings.seedsOnly()) {
        learn(
            Arrays.stream(redirect.split(","))
                .map(address -> Member.newBuilder().setClientAddress(address).build())
                .toList());
      }
      end(call.classify(Errors.fromStatus(status, trailers)));
    }

    void end(WeftException error) {
      if (watch != this) {
        return;
      }
      boolean wasUp = current != null;
      watch = null;
      current = null;
      isWarm |= error.getCause() == null;
      watchdog.cancel(false);
      call.cancel("the client leaves this node", null);
      if (wasUp && !isClosed) {
        drain();
      } else {
        connection.channel().shutdownNow();
      }

      ServerAddress address = connection.endpoint().address();
      if (!wasUp) {
        onAttemptFailed(address, error);
      } else if (!isClosed) {
        lastProblem = address + ": " + error.detail();
        EventLoop.LOG.log(Level.WARNING, "reconnecting after losing the Weft node " + lastProblem);
        lost = connection.endpoint();
        state.set(ConnectionState.RECONNECTING, error);
        loop.after(EventLoop.backoffMs(0), ConnectionManager.this::startRound);
      }
    }

    private void drain() {
      connection.channel().shutdown();
      draining.add(connection.channel());
      loop.after(ticksLeft > 0 ? DRAIN_MS : 0, this::closeWhenUnused);
    }

    /** Behind a proxy, consumers can have other nodes than the member stream had. */
    private void closeWhenUnused() {
      if (!isClosed && connection.consumers().stream().anyMatch(StreamMonitor::isLive)) {
        loop.after(TICK_MS, this::closeWhenUnused);
      } else {
        draining.remove(connection.channel());
        connection.channel().shutdownNow();
      }
    }
  }
}
