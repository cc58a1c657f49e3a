package weft;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;
import weft.v1.RegisterInstanceRequest;

/** Configures a service instance to register. Created by {@link WeftClient#instance}. */
public final class InstanceBuilder {
  private final WeftClient client;
  private final RegisterInstanceRequest.Builder request = RegisterInstanceRequest.newBuilder();
  private Consumer<SlotChange> slotListener;
  private int timeoutMs;

  InstanceBuilder(WeftClient client, String service, String address) {
    this.client = client;
    timeoutMs = client.requestTimeoutMs();
    request
        .setService(service)
        .setAddress(address)
        .setNamespace(client.namespace())
        .setTtlMs(10_000);
  }

  /** Sets the lease, from 1 s to 1 h, after which a dead instance is removed. Defaults to 10 s. */
  public InstanceBuilder lease(Duration lease) {
    request.setTtlMs(Errors.millis("lease", lease, 1000, 3_600_000));
    return this;
  }

  /** Adds the full gRPC service names that the instance serves, making its name an alias. */
  public InstanceBuilder grpcServices(String... names) {
    request.addAllGrpcServices(List.of(names));
    return this;
  }

  /** Sets the instance's relative share of calls: 1 to 10,000. Defaults to 100. */
  public InstanceBuilder weight(int weight) {
    request.setWeight(Errors.inRange("weight", weight, 1, 10_000));
    return this;
  }

  /** Adds a label, which selects the instance for subsets. */
  public InstanceBuilder metadata(String name, String value) {
    request.putMetadata(name, value);
    return this;
  }

  /** Sets other fields, such as zone, TLS and the health check, which defaults to TCP. */
  public InstanceBuilder configure(Consumer<RegisterInstanceRequest.Builder> options) {
    options.accept(request);
    return this;
  }

  /**
   * Reports the key slots that the instance gains and loses, one call at a time. A change can
   * arrive after the first call that it affects, so use it for caches, not for mutual exclusion.
   */
  public InstanceBuilder onSlotChange(Consumer<SlotChange> listener) {
    slotListener = Objects.requireNonNull(listener, "listener");
    return this;
  }

  /** Limits {@link #register}. Defaults to the client's request timeout. */
  public InstanceBuilder timeout(Duration timeout) {
    timeoutMs = Errors.timeoutMs(timeout);
    return this;
  }

  /**
   * Registers the instance, and keeps it registered until the result is closed.
   *
   * @throws WeftException if a setting is invalid or no node accepts the registration
   */
  public ServiceRegistration register() {
    ServiceRegistration registration =
        new ServiceRegistration(client, request.build(), slotListener);
    client.track(client.registrations, registration).register(timeoutMs);
    return registration;
  }
}
