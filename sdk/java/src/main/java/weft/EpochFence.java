package weft;

import io.grpc.Context;
import io.grpc.Contexts;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.Status;
import java.util.concurrent.atomic.AtomicLongArray;
import weft.v1.SlotEpoch;

/**
 * Remembers the newest epoch that this process has seen for each slot of one service, and rejects
 * calls with an older one with {@code ABORTED}. Calls without an epoch, such as health checks,
 * pass. It is thread-safe.
 *
 * <p>It does not provide mutual exclusion. It checks a call only when the call starts, and admits
 * an old epoch until this process learns that the slot has moved. Pass {@link #CURRENT} to the
 * database with each write, and have the database reject lower epochs.
 *
 * <pre>{@code
 * EpochFence fence = new EpochFence();
 * serverBuilder.addService(ServerInterceptors.intercept(cart, fence));
 * client.instance("shop.Cart", address).onSlotChange(fence::apply).register();
 * }</pre>
 */
public final class EpochFence implements ServerInterceptor {
  /** The slot and epoch of the current call; null if the call has none. */
  public static final Context.Key<SlotEpoch> CURRENT = Context.key("weft-slot-epoch");

  private static final int SLOTS_MAX = 4096;
  private static final Metadata.Key<String> SLOT =
      Metadata.Key.of("weft-slot", Metadata.ASCII_STRING_MARSHALLER);
  private static final Metadata.Key<String> EPOCH =
      Metadata.Key.of("weft-epoch", Metadata.ASCII_STRING_MARSHALLER);

  private final AtomicLongArray epochsMin = new AtomicLongArray(SLOTS_MAX);

  /** Creates a fence that has seen no epoch. */
  public EpochFence() {}

  /**
   * Returns false if the fence has seen an epoch end. Otherwise it rejects older epochs of the slot
   * from now on.
   *
   * @throws WeftException {@code INVALID_ARGUMENT} if the slot is not from 0 to 4,095
   */
  public boolean admit(int slot, long epoch) {
    int index = Errors.inRange("slot", slot, 0, SLOTS_MAX - 1);
    return epochsMin.accumulateAndGet(index, epoch, Math::max) == epoch;
  }

  /** Ends the epochs of lost slots. */
  public void apply(SlotChange change) {
    change.lost().forEach(lost -> admit(lost.getSlot(), lost.getEpoch() + 1));
  }

  @Override
  public <Q, R> ServerCall.Listener<Q> interceptCall(
      ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
    if (!headers.containsKey(SLOT) && !headers.containsKey(EPOCH)) {
      return next.startCall(call, headers);
    }
    long slot = number(headers.get(SLOT));
    long epoch = number(headers.get(EPOCH));
    if (slot < 0 || slot >= SLOTS_MAX || epoch < 0) {
      String text = "the weft-slot or weft-epoch header is invalid; call the service through Weft";
      return reject(call, Status.INVALID_ARGUMENT.withDescription(text));
    }
    if (!admit((int) slot, epoch)) {
      String text = "epoch " + epoch + " of slot " + slot + " has ended; retry the call";
      return reject(call, Status.ABORTED.withDescription(text));
    }
    SlotEpoch current = SlotEpoch.newBuilder().setSlot((int) slot).setEpoch(epoch).build();
    return Contexts.interceptCall(
        Context.current().withValue(CURRENT, current), call, headers, next);
  }

  private static long number(String text) {
    try {
      return Long.parseLong(text);
    } catch (NumberFormatException invalid) {
      return -1;
    }
  }

  private static <Q, R> ServerCall.Listener<Q> reject(ServerCall<Q, R> call, Status status) {
    call.close(status, new Metadata());
    return new ServerCall.Listener<>() {};
  }
}
