package weft;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import weft.v1.SlotEpoch;

public class OwnershipTest {
  private static SlotEpoch slot(int slot, long epoch) {
    return SlotEpoch.newBuilder().setSlot(slot).setEpoch(epoch).build();
  }

  @Test
  public void aSlotWithANewEpochIsLostAndGained() {
    assertEquals(
        new SlotChange(List.of(slot(1, 4), slot(3, 4)), List.of(slot(3, 6))),
        SlotChange.between(Map.of(1, 4L, 2, 4L, 3, 4L), Map.of(2, 4L, 3, 6L)));
  }

  @Test
  public void theFenceRejectsOlderAndLostEpochs() {
    EpochFence fence = new EpochFence();
    assertTrue(fence.admit(3, 8));
    assertFalse(fence.admit(3, 7));
    assertTrue(fence.admit(4, 7));
    fence.apply(new SlotChange(List.of(slot(3, 8)), List.of()));
    assertFalse(fence.admit(3, 8));
    assertTrue(fence.admit(3, 9));
  }
}
