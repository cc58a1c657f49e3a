package weft;

import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.lang.System.Logger.Level;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import weft.WeftException.Code;
import weft.v1.ClusterGrpc;
import weft.v1.Member;
import weft.v1.MemberState;
import weft.v1.WatchMembersRequest;
import weft.v1.WatchMembersResponse;

/** Keeps one connection up, and replaces it when its node fails. Confined to the event loop. */
final class ConnectionManager {
  private static final int HEARTBEAT_MS = 500;
  private static final int TICK_MS = 250;
  private static final int SILENT_TICKS_MAX = 10;
  private static final int CONNECT_TICKS = 4;
  private static final int CONNECT_TICKS_MAX = 20;
  private static final int DRAIN_MS = 5000;
  private static final int MEMBERS_MAX = 256;

  /** False until the JVM's first attempt has ended, which is slow because it loads Netty. */
  private static volatile boolean isWarm;

  final EventLoop loop = new EventLoop();
  final ClientSettings settings;

  /** Tasks to run after each new connection. */
  final Set<Runnable> reconnectListeners = new LinkedHashSet<>();

  private final Set<CompletableFuture<NodeConnection>> waiters = new LinkedHashSet<>();
  private final Set<NodeConnection> draining = new HashSet<>();
  private final Deque<ServerAddress> untried = new ArrayDeque<>();
  private List<ServerAddress> learned = List.of();
  private ServerAddress lastFailed;
  private int failedRounds;
  private boolean onlyOldNodes;
  private boolean hasConnected;
  private MemberWatch watch;
  private String lastProblem = "no node has responded";
  private WeftException finalError;
  private volatile NodeConnection current;

  ConnectionManager(ClientSettings settings) {
    this.settings = settings;
    loop.execute(this::startRound);
  }

  /** Returns the connection, or null during a failover. Any thread may call this. */
  NodeConnection current() {
    return current;
  }

  /** Waits for a connection. Cancel the future on the loop to stop waiting. */
  CompletableFuture<NodeConnection> connection() {
    if (finalError != null) {
      return CompletableFuture.failedFuture(finalError);
    }
    if (current != null) {
      return CompletableFuture.completedFuture(current);
    }
    CompletableFuture<NodeConnection> waiter = new CompletableFuture<>();
    waiters.add(waiter);
    waiter.whenComplete((connection, error) -> waiters.remove(waiter));
    return waiter;
  }

  /** Waits for a connection, and fails with UNREACHABLE after a timeout. */
  CompletableFuture<NodeConnection> connection(long timeoutMs) {
    CompletableFuture<NodeConnection> waiter = connection();
    if (!waiter.isDone()) {
      Future<?> timer = loop.after(timeoutMs, () -> waiter.completeExceptionally(unreachable()));
      waiter.whenComplete((connection, error) -> timer.cancel(false));
    }
    return waiter;
  }

  WeftException unreachable() {
    return Errors.unreachable(
        "no node is reachable (" + lastProblem + "); check the addresses and TLS settings");
  }

  /** Moves to another node if a call has failed because this one is not ready. */
  void report(NodeConnection connection, WeftException error) {
    if (error.code() == Code.NOT_READY && connection == current) {
      watch.end(error);
    }
  }

  void close() {
    fail(Errors.closed("client"));
    draining.forEach(connection -> connection.channel().shutdownNow());
  }

  private void fail(WeftException error) {
    if (finalError != null) {
      return;
    }
    finalError = error;
    if (watch != null) {
      watch.end(error);
    }
    List.copyOf(waiters).forEach(waiter -> waiter.completeExceptionally(error));
  }

  private void startRound() {
    Set<ServerAddress> order = new LinkedHashSet<>(settings.seeds());
    order.addAll(learned);
    if (order.remove(lastFailed)) {
      order.add(lastFailed);
    }
    untried.clear();
    untried.addAll(order);
    onlyOldNodes = true;
    tryNextNode();
  }

  private void tryNextNode() {
    if (finalError != null) {
      return;
    }
    ServerAddress address = untried.poll();
    if (address == null) {
      endRound();
      return;
    }
    CompletableFuture.supplyAsync(() -> NodeConnection.create(address, settings), loop.workers)
        .whenCompleteAsync((connection, error) -> attempt(address, connection, error), loop);
  }

  private void attempt(ServerAddress address, NodeConnection connection, Throwable error) {
    if (error == null && finalError != null) {
      connection.channel().shutdownNow();
    } else if (error == null) {
      watch = new MemberWatch(connection);
      watch.start();
    } else if (settings.seeds().contains(address)) {
      Throwable cause = error.getCause();
      String problem = "the address " + address + " or a TLS file is unusable (" + cause + ")";
      fail(Errors.invalid(problem + "; use PEM files, and an unencrypted PKCS #8 key"));
    } else {
      tryNextNode();
    }
  }

  private void endRound() {
    if (onlyOldNodes && !hasConnected) {
      fail(
          Errors.permanent(Code.FEATURE_LEVEL, "the nodes are too old for this SDK; upgrade them"));
      return;
    }
    if (hasConnected && failedRounds % 30 == 0) {
      EventLoop.LOG.log(Level.WARNING, "no Weft node is reachable; retrying (" + lastProblem + ")");
    }
    loop.after(EventLoop.backoffMs(failedRounds++), this::startRound);
  }

  private void learn(List<Member> members) {
    List<ServerAddress> addresses = new ArrayList<>();
    for (Member member : members) {
      // A node that is cut off lists its peers as down, but this client may still reach them.
      if (member.getState() != MemberState.MEMBER_STATE_LEFT && addresses.size() < MEMBERS_MAX) {
        try {
          addresses.add(ServerAddress.parse(member.getClientAddress()));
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

    /** Ticks are counted, not elapsed time, so that a pause of this process is not a timeout. */
    private int ticksLeft;

    MemberWatch(NodeConnection connection) {
      this.connection = connection;
    }

    void start() {
      int doublings = isWarm ? Math.min(failedRounds, 3) : 2;
      ticksLeft = Math.min(CONNECT_TICKS << doublings, CONNECT_TICKS_MAX);
      CallOptions options = CallOptions.DEFAULT.withExecutor(loop);
      call = connection.newCall(ClusterGrpc.getWatchMembersMethod(), options);
      call.start(this, new Metadata());
      call.sendMessage(WatchMembersRequest.newBuilder().setHeartbeatMs(HEARTBEAT_MS).build());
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
      if (current == null && response.getHeartbeatMs() == 0) {
        end(Errors.permanent(Code.FEATURE_LEVEL, "the node is too old for this SDK"));
        return;
      }
      ticksLeft = SILENT_TICKS_MAX;
      call.request(1);
      if (!response.getHeartbeat() && !settings.seedsOnly()) {
        learn(response.getMembersList());
      }
      if (current == null) {
        current = connection;
        hasConnected = true;
        failedRounds = 0;
        List.copyOf(waiters).forEach(waiter -> waiter.complete(connection));
        List.copyOf(reconnectListeners).forEach(Runnable::run);
      }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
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
      boolean isRejected = error.isAccessError() || error.isStaleToken();
      if (wasUp && (error.code() == Code.NOT_READY || isRejected)) {
        drain();
      } else {
        connection.channel().shutdownNow();
      }

      lastProblem = connection.address() + ": " + error.detail();
      onlyOldNodes &= error.code() == Code.FEATURE_LEVEL;
      // A certificate need not cover the addresses that members advertise.
      boolean isSeed = settings.seeds().contains(connection.address());
      if (error.isAccessError() || error.code() == Code.TLS && isSeed && !wasUp) {
        fail(error);
      } else if (!wasUp) {
        tryNextNode();
      } else if (finalError == null) {
        EventLoop.LOG.log(Level.INFO, "reconnecting after losing the Weft node " + lastProblem);
        lastFailed = connection.address();
        loop.after(EventLoop.backoffMs(0), ConnectionManager.this::startRound);
      }
    }

    private void drain() {
      connection.channel().shutdown();
      draining.add(connection);
      loop.after(
          DRAIN_MS,
          () -> {
            draining.remove(connection);
            connection.channel().shutdownNow();
          });
    }
  }
}
