"""Keeps the acks of jobs that blocked the event loop for so long that the group took their events back."""

from ._delivery import Delivery
from ._outputs import Output
from ._tasks import log

# By default, a node closes a connection that has been silent for this long, whatever the ack deadline.
SILENCE_MAX_S = 30.0
ACKS_MAX = 256


class LateAcks:
    """The node rejects such an ack. If the event ran again, it would block again, and never be acked."""

    def __init__(self, topic: str) -> None:
        self.limit = SILENCE_MAX_S
        self._topic = topic
        self._ticked_at = float("inf")
        self._blocked_until = float("-inf")
        self._acks: dict[tuple[int, int], tuple[Delivery, list[Output] | None]] = {}

    def set_ack_deadline(self, seconds: float) -> None:
        self.limit = min(seconds, SILENCE_MAX_S)
        self._ticked_at = float("inf")

    def tick(self, now: float) -> None:
        """Notes that the event loop runs. Call it three times per `limit`."""
        if now - self._ticked_at > self.limit:
            self._blocked_until = now
            log.warning(
                "the event loop was blocked for over %g s, so running jobs of %r are delivered again: move blocking "
                "calls to a thread (asyncio.to_thread), and code that holds the GIL to a process (ProcessPoolExecutor)",
                self.limit,
                self._topic,
            )
        self._ticked_at = now

    def on_ack(self, delivery: Delivery, outputs: list[Output] | None, now: float) -> None:
        # The ack of the blocking job can come before the overdue tick.
        if now - self._ticked_at > self.limit:
            self.tick(now)
        if delivery._started_at is not None and delivery._started_at < self._blocked_until:
            self._acks[delivery.partition, delivery.offset] = (delivery, outputs)
            if len(self._acks) > ACKS_MAX:
                del self._acks[next(iter(self._acks))]

    def forget(self, partition: int) -> None:
        """Call it when a partition's delivery restarts within a stream, as after a seek. Its events must run again."""
        self._acks = {position: late for position, late in self._acks.items() if position[0] != partition}

    def take(self, delivery: Delivery) -> tuple[bytes, list[Output] | None] | None:
        """Returns the result and outputs of the event's late ack. Attempts start at 1 again after a seek."""
        if not self._acks or (late := self._acks.get((delivery.partition, delivery.offset))) is None:
            return None
        acked, outputs = late
        if acked.attempt >= delivery.attempt:
            del self._acks[delivery.partition, delivery.offset]
            return None
        # The entry stays, because this delivery may come from a connection that is already closed.
        return acked._result, outputs
