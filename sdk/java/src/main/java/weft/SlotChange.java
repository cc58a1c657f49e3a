package weft;

import java.util.List;
import java.util.Map;
import weft.v1.SlotEpoch;

/**
 * A change of the key slots that a service instance owns. Handle {@code lost} first: a slot that
 * stays under a new epoch is in both lists, because another instance may have owned it in between.
 *
 * @param lost the slots that the instance no longer owns, with their former epochs
 * @param gained the slots that the instance now owns, with their epochs
 */
public record SlotChange(List<SlotEpoch> lost, List<SlotEpoch> gained) {
  static SlotChange between(Map<Integer, Long> before, Map<Integer, Long> after) {
    return new SlotChange(missing(before, after), missing(after, before));
  }

  private static List<SlotEpoch> missing(Map<Integer, Long> slots, Map<Integer, Long> other) {
    return slots.entrySet().stream()
        .filter(slot -> !slot.getValue().equals(other.get(slot.getKey())))
        .sorted(Map.Entry.comparingByKey())
        .map(
            slot -> SlotEpoch.newBuilder().setSlot(slot.getKey()).setEpoch(slot.getValue()).build())
        .toList();
  }
}
