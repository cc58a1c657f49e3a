package weft;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;

/** Decides when a client leaves its node for one in its own zone. Does no I/O. */
final class ZonePreference {
  /** Messages of the member stream, about 10 seconds, before a client first returns. */
  private static final int RETURN_MESSAGES = 20;

  /** Each attempt interrupts the client's streams, and the addresses may be unreachable. */
  private static final int BACKOFF_FACTOR = 8;

  /** Bounds the delay that unreachable addresses add to a connection. */
  private static final int ADDRESSES_TRIED_MAX = 2;

  /** The live nodes in the zone. */
  final List<ServerAddress> addresses = new ArrayList<>();

  private long messagesLeft;
  private long interval = RETURN_MESSAGES;

  List<ServerAddress> firstChoices() {
    Collections.shuffle(addresses);
    return addresses.stream().limit(ADDRESSES_TRIED_MAX).toList();
  }

  /** Counts a message from the node at an address, and returns whether to leave that node. */
  boolean shouldLeave(ServerAddress address) {
    if (addresses.isEmpty() || addresses.contains(address)) {
      interval = RETURN_MESSAGES;
      messagesLeft = interval;
      return false;
    }
    if (messagesLeft-- > 0) {
      return false;
    }
    interval *= BACKOFF_FACTOR;
    messagesLeft = interval;
    return true;
  }
}
