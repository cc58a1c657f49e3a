"""Events that are published by an ack, and the queue of such acks. Does no I/O."""

import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Unpack

from ._errors import ErrorCode, Retry, WeftError, from_proto, invalid
from ._events import EventOptions, Payload, build
from ._tasks import backoff
from .v1 import events_pb2
lazy from ._delivery import Delivery

ACK_OUTPUTS_MAX = 1000
ACK_BYTES_MAX = 4 << 20
FRAME_BYTES = 1 << 20
FRAME_ACKS_MAX = 1000
FRAME_OUTPUTS_MAX = 4096
FRAMES_IN_FLIGHT_MAX = 4

# The event is no longer in flight for this consumer.
STALE_CODES = (ErrorCode.STALE_EPOCH, ErrorCode.FAILED_PRECONDITION)


class Output:
    """An event for `Delivery.ack` to publish. Its `namespace` defaults to that of the acked event."""

    __slots__ = ("_proto",)

    def __init__(self, topic: str, data: Payload, *, namespace: str = "", **attributes: Unpack[EventOptions]) -> None:
        if not topic:
            raise invalid("an output needs a topic")
        self._proto = events_pb2.Output(topic=topic, namespace=namespace, event=build(data, attributes))

    @property
    def topic(self) -> str:
        """The topic that receives the event."""
        return self._proto.topic


def check_outputs(publish: Output | Iterable[Output]) -> list[Output]:
    outputs = [publish] if isinstance(publish, Output) else list(publish)
    if not all(isinstance(output, Output) for output in outputs):
        raise TypeError("publish must be a list of weft.Output")
    size = sum(output._proto.ByteSize() for output in outputs)
    for count, limit, unit in ((len(outputs), ACK_OUTPUTS_MAX, "outputs"), (size, ACK_BYTES_MAX, "bytes of outputs")):
        if count > limit:
            message = f"the ack has {count} {unit}, but at most {limit} are allowed"
            raise WeftError(ErrorCode.TOO_LARGE, message, Retry.NEVER, None, limit)
    return outputs


def refusal_of(delivery: Delivery, refusals: list[events_pb2.AckRefusal]) -> WeftError | None:
    for refusal in refusals:
        span = refusal.range
        is_same_epoch = span.partition == delivery.partition and span.epoch == delivery._generation[0]
        is_covered = is_same_epoch and span.first <= delivery.offset <= span.last
        if is_covered or not refusal.HasField("range"):
            return from_proto(refusal.error)
    return None


@dataclass
class _PendingAck:
    delivery: Delivery
    message: events_pb2.AckPublish
    attempts: int = 0
    may_be_applied: bool = False


class OutputAcks:
    """Batches acks with outputs, and repeats them until they have a final result. They never become plain acks.

    `on_rejected` receives each failed ack whose event is still in flight.
    """

    def __init__(self, on_rejected: Callable[[Delivery, WeftError], None]) -> None:
        self._on_rejected = on_rejected
        self._queued: deque[_PendingAck] = deque()
        self._in_flight: dict[int, list[_PendingAck]] = {}
        self._retry_at = 0.0

    def is_empty(self) -> bool:
        return not (self._queued or self._in_flight)

    def deliveries(self) -> list[Delivery]:
        return [ack.delivery for acks in (*self._in_flight.values(), self._queued) for ack in acks]

    def retry_delay(self) -> float | None:
        """Returns the seconds until acks are sent again, if a rejection holds them back."""
        if not self._queued or len(self._in_flight) == FRAMES_IN_FLIGHT_MAX:
            return None
        return max(self._retry_at - time.monotonic(), 0.0)

    def add(self, delivery: Delivery, outputs: list[Output]) -> None:
        epoch, dispatch = delivery._generation
        span = events_pb2.OffsetRange(
            partition=delivery.partition, epoch=epoch, dispatch=dispatch, first=delivery.offset, last=delivery.offset
        )
        protos = [output._proto for output in outputs]
        message = events_pb2.AckPublish(ranges=[span], outputs=protos, result=delivery._result)
        self._queued.append(_PendingAck(delivery, message))

    def take_frames(self, next_request_id: Callable[[], int]) -> list[events_pb2.SubscribeRequest]:
        frames = []
        while self.retry_delay() == 0:
            request_id = next_request_id()
            acks = self._in_flight[request_id] = self._take_batch()
            frame = events_pb2.AckPublishFrame(request_id=request_id, acks=[ack.message for ack in acks])
            frames.append(events_pb2.SubscribeRequest(ack_publish=frame))
        return frames

    def on_answer(self, request_id: int, refusals: list[events_pb2.AckRefusal]) -> None:
        retries = []
        for ack in self._in_flight.pop(request_id, ()):
            error = refusal_of(ack.delivery, refusals)
            if error is None:
                ack.delivery._confirm(None)
                continue
            ack.attempts += 1
            ack.may_be_applied |= error.retry is Retry.IF_IDEMPOTENT
            if error.retry is Retry.NEVER or error.code in STALE_CODES:
                self._reject(ack, error)
            else:
                retries.append(ack)
                self._retry_at = time.monotonic() + backoff(ack.attempts, error)
        self._queued.extendleft(reversed(retries))

    def on_stream_lost(self) -> None:
        sent = [ack for acks in self._in_flight.values() for ack in acks]
        for ack in sent:
            ack.may_be_applied = True
        self._queued.extendleft(reversed(sent))
        self._in_flight.clear()

    def fail(self, error: WeftError) -> None:
        self.on_stream_lost()
        while self._queued:
            self._queued.popleft().delivery._confirm(error)

    def _take_batch(self) -> list[_PendingAck]:
        batch: list[_PendingAck] = []
        size = 0
        outputs = 0
        events: set[tuple[int, int]] = set()
        while self._queued and len(batch) < FRAME_ACKS_MAX:
            # A refusal names only an event, so a late ack and that of the redelivery cannot share a frame.
            event = (self._queued[0].delivery.partition, self._queued[0].delivery.offset)
            if event in events:
                break
            events.add(event)
            size += self._queued[0].message.ByteSize()
            outputs += len(self._queued[0].message.outputs)
            if batch and (size > FRAME_BYTES or outputs > FRAME_OUTPUTS_MAX):
                break
            batch.append(self._queued.popleft())
        return batch

    def _reject(self, ack: _PendingAck, error: WeftError) -> None:
        if error.code not in STALE_CODES:
            self._on_rejected(ack.delivery, error)
        if ack.may_be_applied:
            message = f"an earlier attempt of the ack may have taken effect: {error.message}"
            error = WeftError(ErrorCode.OUTCOME_UNKNOWN, message, Retry.IF_IDEMPOTENT)
        ack.delivery._confirm(error)
