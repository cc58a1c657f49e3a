package weft;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import weft.v1.OffsetRange;

/** Converts between deliveries and the ranges of ack, nack and extend frames. */
final class OffsetRanges {
  private static final Comparator<ReceivedEvent> SERIES =
      Comparator.comparingInt(ReceivedEvent::partition)
          .thenComparingLong(delivery -> delivery.epoch)
          .thenComparingInt(delivery -> delivery.dispatch);

  private static final Comparator<ReceivedEvent> ORDER =
      SERIES.thenComparingLong(ReceivedEvent::offset);

  private OffsetRanges() {}

  /** Returns the fewest ranges that cover exactly these deliveries. */
  static List<OffsetRange> of(List<ReceivedEvent> deliveries) {
    List<ReceivedEvent> sorted = new ArrayList<>(deliveries);
    sorted.sort(ORDER);
    List<OffsetRange> ranges = new ArrayList<>();
    int next = 0;
    while (next < sorted.size()) {
      ReceivedEvent first = sorted.get(next++);
      long last = first.offset();
      while (next < sorted.size()
          && sorted.get(next).offset() <= last + 1
          && SERIES.compare(first, sorted.get(next)) == 0) {
        last = sorted.get(next++).offset();
      }
      ranges.add(
          OffsetRange.newBuilder()
              .setPartition(first.partition())
              .setEpoch(first.epoch)
              .setDispatch(first.dispatch)
              .setFirst(first.offset())
              .setLast(last)
              .build());
    }
    return ranges;
  }

  /** Returns whether one of a partition's ranges has exactly this delivery. */
  static boolean anyCovers(List<OffsetRange> ranges, ReceivedEvent delivery) {
    return ranges.stream()
        .anyMatch(range -> contains(range, delivery) && range.getDispatch() == delivery.dispatch);
  }

  static boolean contains(OffsetRange range, ReceivedEvent delivery) {
    return range.getPartition() == delivery.partition()
        && range.getEpoch() == delivery.epoch
        && range.getFirst() <= delivery.offset()
        && delivery.offset() <= range.getLast();
  }
}
