package weft;

import io.grpc.MethodDescriptor;
import io.grpc.Server;
import java.lang.System.Logger.Level;
import java.security.SecureRandom;
import java.time.Duration;
import java.util.HexFormat;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import weft.WeftException.Code;
import weft.v1.DeregisterInstanceRequest;
import weft.v1.RegisterInstanceRequest;
import weft.v1.RegisterInstanceResponse;
import weft.v1.RenewInstanceRequest;
import weft.v1.ServicesGrpc;
import weft.v1.WatchSlotsRequest;

/**
 * A registered service instance. Its lease is renewed in the background, and it is registered again
 * after a failover or an expired lease. If several processes register one address, it stays in
 * service until the last of them has closed its registration.
 */
public final class ServiceRegistration implements AutoCloseable {
  private static final int RENEWALS_PER_LEASE = 3;

  private final WeftClient client;
  private final ConnectionManager connections;
  private final EventLoop loop;
  private final RegisterInstanceRequest request;
  private final SlotWatch slots;
  private final Runnable onReconnect = this::moveToCurrentNode;

  /** Distinguishes this registration from others of the same address. */
  private final String holder = HexFormat.of().toHexDigits(new SecureRandom().nextLong());

  private volatile long instanceId;

  // The remaining fields are confined to the event loop.
  private CompletableFuture<?> operation = CompletableFuture.completedFuture(null);
  private CompletableFuture<Void> closed;
  private Future<?> renewalTimer;
  private boolean mustRegister;

  ServiceRegistration(
      WeftClient client, RegisterInstanceRequest request, Consumer<SlotChange> slotListener) {
    this.client = client;
    this.request = request;
    connections = client.connections;
    loop = connections.loop;
    WatchSlotsRequest watch =
        WatchSlotsRequest.newBuilder()
            .setService(request.getService())
            .setNamespace(request.getNamespace())
            .setAddress(request.getAddress())
            .build();
    slots = slotListener == null ? null : new SlotWatch(connections, watch, slotListener);
  }

  /** Returns the instance ID, which changes if the lease expires. */
  public long instanceId() {
    return instanceId;
  }

  /** Deregisters the instance, lets the server's calls finish within a timeout, and stops it. */
  public void drain(Server server, Duration timeout) {
    close();
    try {
      server
          .shutdown()
          .awaitTermination(TimeUnit.NANOSECONDS.convert(timeout), TimeUnit.NANOSECONDS);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    } finally {
      server.shutdownNow();
    }
  }

  /**
   * Deregisters the instance, so that it receives no new calls, and waits until it has lost its
   * slots. If no node is reachable within the close timeout, the lease expires instead.
   */
  @Override
  public void close() {
    closeAsync(CloseTimeout.perWait(connections)).join();
  }

  /**
   * Like {@link #close}, with this timeout instead of the close timeout.
   *
   * @throws WeftException {@code DEADLINE} if the timeout passes
   */
  public void closeWithin(Duration timeout) {
    CloseTimeout limit = CloseTimeout.total(loop, timeout);
    limit.await(closeAsync(limit));
  }

  void register(int timeoutMs) {
    try {
      EventLoop.await(
          CompletableFuture.supplyAsync(() -> begin(timeoutMs), loop).thenCompose(first -> first));
    } catch (WeftException error) {
      closeAsync(CloseTimeout.perWait(connections));
      throw error;
    }
  }

  private CompletableFuture<Void> begin(int timeoutMs) {
    CompletableFuture<Void> first = sendRegistration(timeoutMs).thenRun(this::startRenewing);
    operation = first;
    return first;
  }

  private void startRenewing() {
    if (closed != null) {
      return;
    }
    connections.reconnectListeners.add(onReconnect);
    if (request.getTtlMs() > 0) {
      renewalTimer = loop.every(request.getTtlMs() / RENEWALS_PER_LEASE, this::refresh);
    }
    if (slots != null) {
      slots.start();
    }
  }

  private <Q, R> CompletableFuture<R> call(
      MethodDescriptor<Q, R> method, Q message, int timeoutMs) {
    return UnaryCall.idempotent(connections, method, message, timeoutMs)
        .header("weft-holder", holder)
        .start();
  }

  private CompletableFuture<Void> sendRegistration(int timeoutMs) {
    mustRegister = false;
    return call(ServicesGrpc.getRegisterInstanceMethod(), request, timeoutMs)
        .thenAccept(this::onRegistered);
  }

  private void onRegistered(RegisterInstanceResponse response) {
    instanceId = response.getInstance();
    if (!response.getHealthy()) {
      EventLoop.LOG.log(Level.WARNING, describe() + " is unhealthy: " + response.getReason());
    }
  }

  /** Calls reach an instance through the node that registered it, so a failover must move it. */
  private void moveToCurrentNode() {
    mustRegister = true;
    operation.whenCompleteAsync((_, _) -> refresh(), loop);
  }

  private void refresh() {
    if (closed != null || !operation.isDone()) {
      return;
    }
    boolean isRenewal = !mustRegister;
    RenewInstanceRequest renewal =
        RenewInstanceRequest.newBuilder().setInstance(instanceId).build();
    operation =
        isRenewal
            ? call(ServicesGrpc.getRenewInstanceMethod(), renewal, client.requestTimeoutMs())
            : sendRegistration(client.requestTimeoutMs());
    operation.whenComplete((_, error) -> {
      if (error == null) {
        return;
      }
      mustRegister = true;
      if (isRenewal && isNotFound(error)) {
        refresh();
      } else {
        EventLoop.LOG.log(Level.WARNING, describe() + " was not renewed: " + error.getMessage());
      }
    });
  }

  CompletableFuture<Void> closeAsync(CloseTimeout timeout) {
    return CompletableFuture.supplyAsync(() -> closeOnLoop(timeout), loop)
        .thenCompose(done -> done);
  }

  private CompletableFuture<Void> closeOnLoop(CloseTimeout timeout) {
    if (closed == null) {
      EventLoop.cancel(renewalTimer);
      connections.reconnectListeners.remove(onReconnect);
      // A registration in flight must not overtake the deregistration.
      CompletableFuture<Void> removed =
          operation.handle((_, _) -> null).thenCompose(_ -> deregister());
      closed = timeout.bound(removed).thenRunAsync(this::release, loop);
    }
    return closed;
  }

  private CompletableFuture<Void> deregister() {
    if (instanceId == 0) {
      return CompletableFuture.completedFuture(null);
    }
    DeregisterInstanceRequest removal =
        DeregisterInstanceRequest.newBuilder().setInstance(instanceId).build();
    return call(ServicesGrpc.getDeregisterInstanceMethod(), removal, client.requestTimeoutMs())
        .whenComplete((_, error) -> {
          if (error != null && !isNotFound(error)) {
            EventLoop.LOG.log(
                Level.WARNING, describe() + " was not deregistered: " + error.getMessage());
          }
        })
        .thenCompose(_ -> awaitSlotLoss());
  }

  private CompletableFuture<Void> awaitSlotLoss() {
    if (slots == null) {
      return CompletableFuture.completedFuture(null);
    }
    slots.onDeregistered();
    return slots.ended;
  }

  private void release() {
    client.registrations.remove(this);
    if (slots != null) {
      slots.fail(Errors.closed("registration"));
    }
  }

  private static boolean isNotFound(Throwable error) {
    return error instanceof WeftException failure && failure.code() == Code.NOT_FOUND;
  }

  private String describe() {
    return "the instance " + request.getAddress() + " of " + request.getService();
  }
}
