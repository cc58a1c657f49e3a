"""Key ownership: changes of an instance's slots, and the fence against calls of an earlier owner."""

import threading
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ._errors import ErrorCode, Retry, WeftError, invalid

SLOTS_MAX = 4096


@dataclass(frozen=True)
class SlotChange:
    """The slots that an instance has lost and gained, each with its epoch.

    Handle `lost` first: a slot that stays under a new epoch is in both, because another instance may have owned it in
    between. A change can arrive after the first call that it affects, so use it for caches, not for mutual exclusion.
    """

    lost: Mapping[int, int]
    gained: Mapping[int, int]


def difference(before: Mapping[int, int], after: Mapping[int, int]) -> SlotChange:
    return SlotChange(
        lost={slot: epoch for slot, epoch in before.items() if after.get(slot) != epoch},
        gained={slot: epoch for slot, epoch in after.items() if before.get(slot) != epoch},
    )


class EpochFence:
    """Remembers the newest epoch of each slot of one service, and rejects older ones. Thread-safe.

    It covers only this process, so also pass the epoch to your database with each write.

        try:
            fence.check(context.invocation_metadata())
        except weft.WeftError as error:
            context.abort(grpc.StatusCode.ABORTED, error.message)
    """

    def __init__(self) -> None:
        self._epochs_min: dict[int, int] = {}
        self._lock = threading.Lock()

    def admit(self, slot: int, epoch: int) -> None:
        """Raises STALE_EPOCH if the epoch has ended. Otherwise rejects the slot's older epochs from now on."""
        if not 0 <= slot < SLOTS_MAX:
            raise invalid(f"slot must be below {SLOTS_MAX}, not {slot}; call the service through a Weft node")
        if self._raise_minimum(slot, epoch) > epoch:
            raise WeftError(
                ErrorCode.STALE_EPOCH, f"epoch {epoch} of slot {slot} has ended; retry the call", Retry.SAME
            )

    def check(self, metadata: Iterable[Sequence[Any]] | None) -> tuple[int, int] | None:
        """Admits a call by its headers, as (name, value) pairs. Returns its slot and epoch, if it has them."""
        headers = {name.lower(): value for name, value in metadata or ()}
        if "weft-epoch" not in headers:
            return None
        try:
            slot = int(headers["weft-slot"])
            epoch = int(headers["weft-epoch"])
        except KeyError, ValueError:
            raise invalid("weft-slot or weft-epoch is invalid; call the service through a Weft node") from None
        self.admit(slot, epoch)
        return slot, epoch

    def apply(self, change: SlotChange) -> None:
        """Ends the epochs of lost slots. Use it as, or call it from, the `on_slots` callback of a registration."""
        for slot, epoch in change.lost.items():
            self._raise_minimum(slot, epoch + 1)

    def _raise_minimum(self, slot: int, epoch: int) -> int:
        with self._lock:
            self._epochs_min[slot] = max(epoch, self._epochs_min.get(slot, 0))
            return self._epochs_min[slot]
