"""The stream that one or more producers publish on."""

import asyncio
import math
import random
import time
from dataclasses import dataclass
from weakref import WeakSet

from ._batches import EventOwner, PendingEvent, encode_frames
from ._connection import Connection
from ._errors import ACCESS_ERRORS, ErrorCode, Retry, WeftError, closed, unreachable
from ._node import Stream
from ._producer_state import ProducerState
from ._stream_monitor import STREAM_HEARTBEAT_MS
from ._tasks import Signal, backoff, log, spawn
from .v1 import errors_pb2, events_pb2

FINAL_ANSWERS_TIMEOUT_S = 5.0
IDLE_STREAM_S = 60.0

PublishStream = Stream[events_pb2.PublishStreamResponse]


@dataclass(frozen=True)
class SessionSettings:
    topic: str
    name: str
    ack: events_pb2.Ack.ValueType
    groups: tuple[str, ...]
    handled_timeout_ms: int
    linger: float
    timeout: float
    compresses: bool

    def may_be_shared(self) -> bool:
        # With "handled", events that wait for a slow consumer would fill the send window of all producers.
        return not self.name and self.ack != events_pb2.ACK_HANDLED


class ProducerSession:
    """Batches and sends events under one producer ID. After a final error, it continues under a new one."""

    def __init__(self, connection: Connection, settings: SessionSettings) -> None:
        self.producers: WeakSet[EventOwner] = WeakSet()
        self.refusal: WeftError | None = None
        self.task: asyncio.Task[None] | None = None
        self.progress = Signal()
        self.sent_at = 0.0
        self._connection = connection
        self._settings = settings
        self._open = events_pb2.PublishOpen(
            topic=settings.topic,
            namespace=connection.config.namespace,
            ack=settings.ack,
            groups=settings.groups,
            handled_timeout_ms=settings.handled_timeout_ms,
            watch_settings=True,
            heartbeat_ms=STREAM_HEARTBEAT_MS,
            follows_partitions=True,
        )
        self._loop = asyncio.get_running_loop()
        self._state: ProducerState | None = None
        self._is_streaming = False
        # Events wait here while no stream is open, because the topic's settings determine their partitions.
        self._intake: list[PendingEvent] = []
        self._intake_bytes = 0
        self._intake_since = math.inf
        self._last_error: WeftError | None = None
        self._failures = 0
        self._batches_ids = False
        self._session_lock = asyncio.Lock()
        self._sendable = Signal()

    def buffered_bytes(self) -> int:
        return self._intake_bytes + (self._state.buffered_bytes if self._state else 0)

    def add(self, event: PendingEvent) -> None:
        self.sent_at = now = time.monotonic()
        if self._is_streaming and self._state:
            if self._state.add(event, now):
                self._sendable.notify()
        else:
            self._intake.append(event)
            self._intake_bytes += event.cost
            self._intake_since = min(self._intake_since, now)
            self.task = self.task or spawn(self._run())

    def leave(self, producer: EventOwner) -> None:
        """Fails the events of a closed producer. The last producer also closes the stream."""
        self.producers.discard(producer)
        error = closed("producer")
        if not self.producers:
            self.abort(error)
        elif producer.buffered_bytes:
            withdrawn = [event for event in self._intake if event.owner is producer]
            self._intake = [event for event in self._intake if event.owner is not producer]
            self._intake_bytes -= sum(event.cost for event in withdrawn)
            if not self._intake:
                self._intake_since = math.inf
            self._fail(withdrawn, error)
            if self._state:
                self._state.withdraw(producer, error)
            log.warning("buffered events for %r have failed: %s", self._settings.topic, error)
            self.progress.notify()

    def _fail(self, events: list[PendingEvent], error: WeftError) -> None:
        if self._connection.metrics:
            self._connection.metrics.on_sent(self._settings.topic, len(events), error)
        for event in events:
            event.fail(error)

    def _take_intake(self) -> list[PendingEvent]:
        events = self._intake
        self._intake = []
        self._intake_bytes = 0
        self._intake_since = math.inf
        return events

    async def _run(self) -> None:
        """Opens streams for as long as events are buffered."""
        timer = spawn(self._enforce_timeouts())
        try:
            while self.buffered_bytes():
                try:
                    await self._use_stream()
                except WeftError as error:
                    await self._recover(error)
        finally:
            timer.cancel()
            if self.task is asyncio.current_task(self._loop):
                self.task = None
                if self.buffered_bytes():
                    self.abort(closed("producer"))

    async def _recover(self, error: WeftError) -> None:
        was_streaming = self._is_streaming
        self._is_streaming = False
        state = self._state
        if state and state.failure:
            self._end_session(state.failure)
        elif error.retry is not Retry.NEVER:
            if state:
                state.on_stream_lost()
            self._last_error = error
            self._failures += 1
            if self._failures % 30 == 5:
                log.warning("cannot publish to %r, still trying: %s", self._settings.topic, error)
            await asyncio.sleep(backoff(self._failures, error))
        elif error.code is ErrorCode.UNKNOWN_TOPIC and state:
            # If nothing was pending for the deleted topic, new events go to its successor, if it has one.
            self._end_session(error, fail_intake=state.buffered_bytes > 0)
        else:
            self._end_session(error, fail_intake=not was_streaming)

    async def open(self) -> None:
        async with self._session_lock:
            if not self._open.producer_id:
                request = events_pb2.OpenProducerRequest(name=self._settings.name)
                session = await self._connection.call("Events/OpenProducer", request, events_pb2.OpenProducerResponse)
                self._open.producer_id = session.producer_id
                self._open.producer_epoch = session.producer_epoch
                self._batches_ids = session.batches_ids

    async def _use_stream(self) -> None:
        """Publishes on one stream. Always ends with an error."""
        await self.open()
        node = await self._connection.acquire()
        compresses = self._settings.compresses
        stream = node.duplex("Events/PublishStream", events_pb2.PublishStreamResponse, compresses=compresses)
        try:
            self._open.topic_id = self._state.topic_id if self._state else 0
            self._open.known_partitions = self._state.partitions if self._state else 0
            topic = (await stream.open(events_pb2.PublishStreamRequest(open=self._open))).opened.topic
            first_keyless = random.randrange(topic.partitions)
            state = self._state or ProducerState(topic, self._settings.linger, first_keyless, self._connection.metrics)
            state.configure(topic)
            state.batches_ids = self._batches_ids
            self._state = state
            self._is_streaming = True
            self._last_error = None
            for event in self._take_intake():
                state.add(event, time.monotonic())
            self.progress.notify()
            await self._read_answers(stream, state)
        except WeftError as error:
            self._connection.report(node, error)
            raise
        finally:
            stream.cancel()

    async def _read_answers(self, stream: PublishStream, state: ProducerState) -> None:
        writer = spawn(self._write_batches(stream, state))
        try:
            while not state.failure or state.in_flight:
                response = await stream.read(FINAL_ANSWERS_TIMEOUT_S if state.failure else None)
                if response.HasField("opened"):
                    state.configure(response.opened.topic)
                if any(map(_rejects_token, response.answers)) and stream.is_token_replaced():
                    raise unreachable("the stream's token has been replaced")
                now = time.monotonic()
                errors = [error for answer in response.answers if (error := state.on_answer(answer, now))]
                if len(errors) < len(response.answers):
                    self._failures = 0
                self._is_streaming = not state.failure
                self._sendable.notify()
                self.progress.notify()
                for error in errors:
                    if error.code is ErrorCode.NOT_READY and not state.failure:
                        raise error
            raise state.failure
        except WeftError as error:
            # A node answers every batch that it has accepted before it ends the stream with an access error.
            if error is not state.failure and error.code in ACCESS_ERRORS and error.retry is Retry.NEVER:
                state.on_stream_lost(may_be_stored=False)
            raise
        finally:
            writer.cancel()

    async def _write_batches(self, stream: PublishStream, state: ProducerState) -> None:
        while True:
            batches, wake_at = state.take_ready(time.monotonic())
            for frame in encode_frames(batches):
                if not await stream.write(frame):
                    return
            if not batches:
                await self._sendable.wait(None if wake_at == math.inf else wake_at - time.monotonic())

    async def _enforce_timeouts(self) -> None:
        while True:
            await asyncio.sleep(min(self._settings.timeout / 4, 1.0))
            now = time.monotonic()
            state = self._state
            if now - min(self._intake_since, state.stalled_since() if state else math.inf) > self._settings.timeout:
                cause = self._connection.last_error or self._last_error or (state.last_error if state else None)
                message = f"no receipt from topic {self._settings.topic!r} within {self._settings.timeout:g} s"
                code = cause.code if cause else ErrorCode.DEADLINE
                self.abort(WeftError(code, f"{message}: {cause.message}" if cause else message, Retry.SAME))
                return
            if not self.buffered_bytes() and now - self.sent_at > IDLE_STREAM_S:
                self._stop_task()
                return

    def abort(self, error: WeftError) -> None:
        self._stop_task()
        self._end_session(error, fail_intake=True)

    def _stop_task(self) -> None:
        if self.task:
            self.task.cancel()
        self.task = None
        self._is_streaming = False

    def _end_session(self, error: WeftError, *, fail_intake: bool = False) -> None:
        state = self._state
        if error.code is ErrorCode.PRODUCER_FENCED and self._settings.name:
            self.refusal = error
        if (state and state.buffered_bytes) or (self._intake and error.retry is Retry.SAME):
            log.warning("buffered events for %r have failed: %s", self._settings.topic, error)
        if state:
            state.fail_all(error)
        if fail_intake or self.refusal:
            self._fail(self._take_intake(), error)
        # A session that has numbered no batch can be used again.
        if state:
            self._open.producer_id = 0
        self._state = None
        self.progress.notify()


def _rejects_token(answer: events_pb2.PublishAnswer) -> bool:
    return answer.HasField("error") and answer.error.code == errors_pb2.ERROR_CODE_UNAUTHENTICATED
