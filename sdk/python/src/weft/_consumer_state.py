"""The deliveries, acks and nacks of a consumer on one topic. Does no I/O."""

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse

from google.protobuf.message import DecodeError

from ._delivery import Delivery, Nack, clean_reason
from ._errors import WeftError
from ._late_acks import LateAcks
from ._outputs import Output, OutputAcks, refusal_of
from ._tasks import log
from .v1 import events_pb2

FRAME_RANGES_MAX = 4096
CLAIMS_MAX = 20_000

_RELEASE = Nack(release=True)


def to_ranges(deliveries: Iterable[Delivery]) -> list[events_pb2.OffsetRange]:
    """Merges deliveries with consecutive offsets."""
    runs: list[tuple[int, tuple[int, int], list[int]]] = []
    for partition, generation, offset in sorted((each.partition, each._generation, each.offset) for each in deliveries):
        if runs:
            last_partition, last_generation, bounds = runs[-1]
            if bounds[1] + 1 == offset and last_partition == partition and last_generation == generation:
                bounds[1] = offset
                continue
        runs.append((partition, generation, [offset, offset]))
    return [
        events_pb2.OffsetRange(partition=partition, epoch=epoch, dispatch=dispatch, first=first, last=last)
        for partition, (epoch, dispatch), (first, last) in runs
    ]


def _covers(span: events_pb2.OffsetRange, delivery: Delivery) -> bool:
    return (span.epoch, span.dispatch) == delivery._generation and span.first <= delivery.offset <= span.last


def _chunks(deliveries: list[Delivery]) -> Iterator[list[Delivery]]:
    for start in range(0, len(deliveries), FRAME_RANGES_MAX):
        yield deliveries[start : start + FRAME_RANGES_MAX]


class ConsumerState:
    """Tracks which deliveries are valid, and decides what to send."""

    def __init__(self, topic: str, on_sendable: Callable[[], None], on_stale: Callable[[list[Delivery]], None]) -> None:
        self.topic = topic
        self.max_deliveries = 0
        self.keeps_results = False
        self.output_acks = OutputAcks(self._nack_rejected)
        self.late_acks = LateAcks(topic)
        self._on_sendable = on_sendable
        self._on_stale = on_stale
        # The deliveries that are neither settled nor stale, by partition and offset.
        self._held: dict[tuple[int, int], Delivery] = {}
        self._generations: dict[int, tuple[int, int]] = {}
        self._acks: list[Delivery] = []
        self._unconfirmed: dict[int, list[Delivery]] = {}
        self._nacks: dict[Nack, list[Delivery]] = {}
        self._is_extension_due = False
        self._last_request_id = 0

    def has_unconfirmed_acks(self) -> bool:
        return bool(self._acks or self._unconfirmed) or not self.output_acks.is_empty()

    def has_started_delivery(self) -> bool:
        """Returns whether the application has a delivery that is neither settled nor stale."""
        return any(held._started_at is not None for held in self._held.values())

    def unsent_ack_count(self) -> int:
        return len(self._acks)

    def started_count(self) -> int:
        return sum(held._started_at is not None for held in self._held.values())

    def on_deliveries(self, frame: events_pb2.DeliveryFrame, now: float) -> list[Delivery]:
        """Returns the deliveries of a frame that are valid."""
        deliveries = []
        superseded = []
        for entry in frame.deliveries:
            partition = entry.partition
            offset = entry.offset
            generation = (entry.epoch, entry.dispatch)
            if generation != self._generations.get(partition) and not self.on_generation(partition, generation):
                continue
            try:
                event = events_pb2.Event.FromString(entry.event)
            except DecodeError:
                event = None
            delivery = Delivery(event or events_pb2.Event(), self, partition, offset, generation, entry.attempt, now)
            if earlier := self._held.get((partition, offset)):
                earlier.stale = True
                superseded.append(earlier)
            self._held[partition, offset] = delivery
            if event is None:
                self.nack(delivery, Nack("the stored record is not an event"))
            elif late := self.late_acks.take(delivery):
                delivery._result, outputs = late
                self.ack(delivery, outputs)
            else:
                deliveries.append(delivery)
        if superseded:
            self._on_stale(superseded)
        return [delivery for delivery in deliveries if not delivery.stale]

    def on_generation(self, partition: int, generation: tuple[int, int]) -> bool:
        """Applies a partition's epoch and dispatch number. Returns False if newer ones are known."""
        if generation < self._generations.get(partition, (0, 0)):
            return False
        self._set_generation(partition, generation)
        self._invalidate(lambda held: held.partition == partition and held._generation < generation)
        return True

    def on_epoch(self, frame: events_pb2.EpochFrame) -> None:
        """Invalidates a partition's deliveries, except those that its leader has kept for this consumer."""
        partition = frame.partition
        kept = list(frame.kept)
        self._set_generation(partition, (frame.epoch, frame.dispatch))

        def is_lost(delivery: Delivery) -> bool:
            return delivery.partition == partition and not any(_covers(span, delivery) for span in kept)

        self._invalidate(is_lost)
        if self._nacks:
            self._nacks = {key: list(filterfalse(is_lost, nacked)) for key, nacked in self._nacks.items()}
            self._on_sendable()

    def on_cancelled(self, frame: events_pb2.CancelledFrame) -> None:
        """Invalidates the delivery of a cancelled job. Its ack only frees its place in the window."""
        self._acks += self._invalidate(lambda held: (held.partition, held.offset) == (frame.partition, frame.offset))
        self._on_sendable()

    def on_ack_answer(self, answer: events_pb2.AckAnswer) -> None:
        refusals = list(answer.refused)
        for delivery in self._unconfirmed.pop(answer.request_id, ()):
            delivery._confirm(refusal_of(delivery, refusals))
        if not self.output_acks.is_empty():
            self.output_acks.on_answer(answer.request_id, refusals)
            self._on_sendable()

    def on_stream_lost(self) -> None:
        """Keeps the started deliveries for the next stream to claim. The node releases the others."""
        self._acks = [delivery for sent in self._unconfirmed.values() for delivery in sent] + self._acks
        self._unconfirmed.clear()
        self.output_acks.on_stream_lost()
        self._nacks.pop(_RELEASE, None)
        self._generations.clear()
        self._invalidate(lambda held: held._started_at is None)

    def claims(self) -> list[events_pb2.OffsetRange]:
        """Returns the deliveries of lost streams that are running, or whose outcome the node may not have."""
        nacked = [delivery for deliveries in self._nacks.values() for delivery in deliveries]
        return to_ranges([*self._held.values(), *self.output_acks.deliveries(), *self._acks, *nacked][:CLAIMS_MAX])

    def abandon(self) -> None:
        """Invalidates all deliveries, which the group has given to other consumers by now."""
        self._nacks.clear()
        self._invalidate(lambda _: True)

    def fail_acks(self, error: WeftError) -> None:
        self.on_stream_lost()
        self.abandon()
        for delivery in self._acks:
            delivery._confirm(error)
        self._acks = []
        self.output_acks.fail(error)

    def ack(self, delivery: Delivery, outputs: list[Output] | None) -> bool:
        if not self._settle(delivery):
            return False
        self.late_acks.on_ack(delivery, outputs, time.monotonic())
        if outputs:
            self.output_acks.add(delivery, outputs)
        else:
            self._acks.append(delivery)
        return True

    def nack(self, delivery: Delivery, nack: Nack) -> None:
        if self._settle(delivery):
            self._nacks.setdefault(nack, []).append(delivery)

    def release(self, delivery: Delivery) -> None:
        """Returns a delivery that is no longer queued and was never started, without counting an attempt."""
        if self._settle(delivery):
            delivery.stale = True
            self._nacks.setdefault(_RELEASE, []).append(delivery)

    def release_unstarted(self) -> None:
        """Returns all deliveries that the application has not seen. It must be unable to take them meanwhile."""
        self._give_back(lambda held: held._started_at is None, _RELEASE)

    def nack_started(self, reason: str) -> None:
        """Counts a failure for the deliveries that the application has and has not settled."""
        self._give_back(lambda held: held._started_at is not None, Nack(reason))

    def _give_back(self, matches: Callable[[Delivery], bool], nack: Nack) -> None:
        if deliveries := self._invalidate(matches):
            self._nacks.setdefault(nack, []).extend(deliveries)
            self._on_sendable()

    def time_out(self, started_before: float, report: Callable[[Delivery], str]) -> None:
        """Nacks and invalidates the deliveries that the application got before a time. `report` returns the reason."""
        for delivery in self._held.values():
            if delivery._started_at is not None and delivery._started_at < started_before:
                self._nacks.setdefault(Nack(report(delivery)), []).append(delivery)
                delivery.stale = True
        if self._invalidate(lambda held: held.stale):
            self._on_sendable()

    def extend(self) -> None:
        self._is_extension_due = True
        self._on_sendable()

    def take_frames(self) -> list[events_pb2.SubscribeRequest]:
        frames = []
        if self._is_extension_due:
            self._is_extension_due = False
            for chunk in _chunks(list(self._held.values())):
                frames.append(events_pb2.SubscribeRequest(extend=events_pb2.ExtendFrame(ranges=to_ranges(chunk))))

        by_result: dict[bytes, list[Delivery]] = {}
        for delivery in self._acks:
            by_result.setdefault(delivery._result, []).append(delivery)
        self._acks = []
        for result, deliveries in by_result.items():
            for chunk in _chunks(deliveries):
                request_id = self._next_request_id()
                self._unconfirmed[request_id] = chunk
                ack = events_pb2.AckFrame(request_id=request_id, ranges=to_ranges(chunk), result=result)
                frames.append(events_pb2.SubscribeRequest(ack=ack))
        frames += self.output_acks.take_frames(self._next_request_id)

        nacks, self._nacks = self._nacks, {}
        for key, deliveries in nacks.items():
            # Until its partition's epoch frame shows that a claimed delivery was kept, its nack could hit a redelivery.
            if unanswered := [each for each in deliveries if each.partition not in self._generations]:
                self._nacks[key] = unanswered
            for chunk in _chunks([each for each in deliveries if each.partition in self._generations]):
                nack = events_pb2.NackFrame(ranges=to_ranges(chunk), **key._asdict())
                frames.append(events_pb2.SubscribeRequest(nack=nack))
        return frames

    def _set_generation(self, partition: int, generation: tuple[int, int]) -> None:
        if self._generations.get(partition, generation) != generation:
            self.late_acks.forget(partition)
        self._generations[partition] = generation

    def _next_request_id(self) -> int:
        self._last_request_id += 1
        return self._last_request_id

    def _nack_rejected(self, delivery: Delivery, error: WeftError) -> None:
        log.warning("the outputs of %s/%d/%d were rejected: %s", self.topic, delivery.partition, delivery.offset, error)
        reason = clean_reason(f"outputs were rejected: {error.message}")
        self._nacks.setdefault(Nack(reason), []).append(delivery)

    def _settle(self, delivery: Delivery) -> bool:
        if delivery.stale or delivery._is_settled:
            return False
        delivery._is_settled = True
        del self._held[delivery.partition, delivery.offset]
        self._on_sendable()
        return True

    def _invalidate(self, is_stale: Callable[[Delivery], bool]) -> list[Delivery]:
        stale = [delivery for delivery in self._held.values() if is_stale(delivery)]
        for delivery in stale:
            delivery.stale = True
            del self._held[delivery.partition, delivery.offset]
        if stale:
            self._on_stale(stale)
        return stale
