package weft;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import weft.WeftException.Code;

/** The order and the failures of one attempt on each known node. Does no I/O. */
final class ConnectionRound {
  final Deque<ServerAddress> untried = new ArrayDeque<>();

  /** The remaining IP addresses of the name that is being tried. */
  final Deque<Endpoint> untriedEndpoints = new ArrayDeque<>();

  private final List<ServerAddress> seeds;
  private final Endpoint lost;
  private WeftException accessError;
  private WeftException seedError;
  private WeftException lastError;
  private boolean isAnySeedDown;
  private boolean hasOnlyOldNodes = true;

  /**
   * Random order spreads clients over the nodes.
   *
   * @param lost the endpoint of the latest connection, which is tried last; null before the first
   */
  ConnectionRound(List<ServerAddress> seeds, List<ServerAddress> learned, Endpoint lost) {
    this.seeds = seeds;
    this.lost = lost;
    Set<ServerAddress> order = new LinkedHashSet<>(shuffled(seeds));
    order.addAll(shuffled(learned));
    if (lost != null && order.remove(lost.address())) {
      order.add(lost.address());
    }
    untried.addAll(order);
  }

  /** Moves an address to the front, unless its connection was the last to fail. */
  void prefer(ServerAddress address) {
    if (lost == null || !lost.address().equals(address)) {
      untried.remove(address);
      untried.addFirst(address);
    }
  }

  void onResolved(List<Endpoint> endpoints) {
    untriedEndpoints.addAll(endpoints);
    if (untriedEndpoints.remove(lost)) {
      untriedEndpoints.add(lost);
    }
  }

  void onFailure(ServerAddress address, WeftException error) {
    lastError = error;
    hasOnlyOldNodes &= error.code() == Code.FEATURE_LEVEL;
    // A certificate need not cover the addresses that members advertise.
    boolean isSeed = seeds.contains(address) && error.code() != Code.FEATURE_LEVEL;
    if (error.isAccessError()) {
      accessError = error;
    } else if (isSeed && error.isRetryable()) {
      isAnySeedDown = true;
    } else if (isSeed) {
      seedError = error;
    }
  }

  /** Returns the error with which operations fail after this round, or null if they should wait. */
  WeftException rejection() {
    if (hasOnlyOldNodes) {
      return lastError;
    }
    if (accessError != null) {
      return accessError;
    }
    // If the settings have worked before, a seed that is only restarting is worth waiting for.
    return lost != null && isAnySeedDown ? null : seedError;
  }

  private static List<ServerAddress> shuffled(List<ServerAddress> addresses) {
    List<ServerAddress> copy = new ArrayList<>(addresses);
    Collections.shuffle(copy);
    return copy;
  }
}
