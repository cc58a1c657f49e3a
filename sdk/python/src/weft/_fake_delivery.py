"""A delivery without a cluster, for unit tests of handlers."""

from collections.abc import Awaitable, Callable
from typing import Literal, Unpack, cast

from . import blocking
from ._consumer_state import ConsumerState
from ._delivery import Delivery, Nack
from ._events import EventOptions, Payload, StoredEvent, build
from ._outputs import Output
from .blocking._loop_thread import LoopThread


class FakeDelivery(Delivery):
    """A delivery that records how a handler settles it. As with a real one, only the first settlement counts.

        order = FakeDelivery("one espresso", key="customer-7")
        await bill(order)
        assert [output.topic for output in order.outputs] == ["invoices"]

    Attributes:
        outcome: None until the handler itself settles the delivery.
        result: The result of the ack.
        outputs: The events that the ack publishes.
        delay: The delay of the nack or postponement, in seconds.
        reason: The reason of the nack or park.
    """

    def __init__(
        self, data: Payload = b"", *, topic: str = "test", attempt: int = 1, **attributes: Unpack[EventOptions]
    ) -> None:
        super().__init__(build(data, attributes), _Recorder(self, topic), 0, 0, (0, 0), attempt, 0.0)
        self.outcome: Literal["acked", "nacked", "postponed", "parked"] | None = None
        self.result = b""
        self.outputs: list[StoredEvent] = []
        self.delay = 0.0
        self.reason = ""

    def as_blocking(self) -> blocking.Delivery:
        """Returns the argument for a handler of `weft.blocking`. This object records its settlement."""
        return blocking.Delivery(cast(LoopThread, _CurrentThread()), self)


class _Recorder(ConsumerState):
    def __init__(self, fake: FakeDelivery, topic: str) -> None:
        super().__init__(topic, lambda: None, lambda _: None)
        self._fake = fake

    def ack(self, delivery: Delivery, outputs: list[Output] | None) -> bool:
        fake = self._fake
        if fake.outcome or fake.stale:
            return False
        fake.outcome = "acked"
        fake.result = fake._result
        fake.outputs = [StoredEvent(output._proto.event, output.topic, 0, 0) for output in outputs or ()]
        fake._confirm(None)
        return True

    def nack(self, delivery: Delivery, nack: Nack) -> None:
        fake = self._fake
        if not (fake.outcome or fake.stale):
            fake.outcome = "postponed" if nack.postpone else "parked" if nack.park else "nacked"
            fake.delay = nack.delay_ms / 1000
            fake.reason = nack.reason


class _CurrentThread:
    """Stands in for the thread of the event loop."""

    def post(self, action: Callable[[], object]) -> None:
        action()

    def run[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        return LoopThread.shared().run(operation)
