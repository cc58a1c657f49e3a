"""The idempotent, batching producer."""

from __future__ import annotations

import asyncio
import copy
import math
import random
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING, TypedDict

from ._arguments import check_options, check_seconds, check_timeout, choose, in_range, positive, to_list, to_millis
from ._batches import PendingEvent, encode_frames
from ._config import Compression, is_compressed
from ._connection import Connection
from ._errors import ACCESS_ERRORS, ErrorCode, Retry, WeftError, closed, unreachable
from ._events import EventOptions, Payload, build
from ._node import Stream
from ._producer_state import ProducerState
from ._receipts import ACK_LEVELS, AckLevel, Receipt
from ._tasks import Signal, backoff, log, spawn, within
from .v1 import errors_pb2, events_pb2

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

CLOSE_TIMEOUT_S = 30.0
INTERRUPTED_CLOSE_TIMEOUT_S = 3.0
FINAL_ANSWERS_TIMEOUT_S = 5.0
IDLE_STREAM_S = 60.0
YIELD_INTERVAL_S = 0.001

PublishStream = Stream[events_pb2.PublishStreamResponse]


class ProducerOptions(TypedDict, total=False):
    """Keyword arguments of `Client.producer`."""

    ack: AckLevel
    """When an event is acknowledged. Defaults to "committed": fsynced on a majority of replicas."""
    groups: str | Iterable[str]
    """With `ack="handled"`, the groups to wait for. Defaults to all groups of the topic."""
    handled_timeout: float
    """With `ack="handled"`, the seconds to wait for the groups. Defaults to 30."""
    name: str
    """A stable identity. Opening a producer fences the previous one with the same name."""
    linger: float
    """Seconds to gather events while their partition has a batch in flight. Defaults to 0.02."""
    buffer_bytes: int
    """The size of unacknowledged events at which `send` waits. Defaults to 32 MiB."""
    timeout: float
    """Seconds without a receipt after which the buffered events fail. Defaults to 120."""
    compression: Compression
    """Defaults to the client's compression. Size limits apply before compression."""


def close_timeout(error: object) -> float:
    """Returns how long to wait for work in progress when a `with` block ends with the exception `error`."""
    return CLOSE_TIMEOUT_S if error is None or isinstance(error, Exception) else INTERRUPTED_CLOSE_TIMEOUT_S


class Producer:
    """Publishes to one topic. Keeps the order of each key, and retries without creating duplicates.

    async with client.producer("orders") as producer:
        receipts = [await producer.send(order, key=customer) for customer, order in orders]
        await asyncio.gather(*receipts)
    """

    def __init__(self, connection: Connection, topic: str, options: ProducerOptions) -> None:
        check_options(options, ProducerOptions)
        self.topic = topic
        self._connection = connection
        self._name = options.get("name", "")
        self._linger = to_millis("linger", options.get("linger", 0.02)) / 1000
        self._buffer_bytes = in_range("buffer_bytes", options.get("buffer_bytes", 32 << 20), 1, 1 << 40)
        self._timeout = positive("timeout", options.get("timeout", 120.0))
        compression = options.get("compression")
        self._compresses = is_compressed(compression) if compression else connection.config.compresses
        self._open = events_pb2.PublishOpen(
            topic=topic,
            namespace=connection.config.namespace,
            ack=choose("ack", options.get("ack", "committed"), ACK_LEVELS),
            groups=to_list(options.get("groups", ())),
            handled_timeout_ms=to_millis("handled_timeout", options.get("handled_timeout", 0)),
            watch_settings=True,
        )
        if self._open.ack == events_pb2.ACK_HANDLED:
            self._timeout += self._open.handled_timeout_ms / 1000 or 30.0

        connection.check_loop()
        self._loop = asyncio.get_running_loop()
        self._state: ProducerState | None = None
        self._is_streaming = False
        # Events wait here while no stream is open, because the topic's settings determine their partitions.
        self._intake: list[PendingEvent] = []
        self._intake_bytes = 0
        self._intake_since = math.inf
        self._refusal: WeftError | None = None
        self._last_error: WeftError | None = None
        self._failures = 0
        self._task: asyncio.Task[None] | None = None
        self._session_lock = asyncio.Lock()
        self._capacity_lock = asyncio.Lock()
        self._blocked_senders = 0
        self._sendable = Signal()
        self._progress = Signal()
        self._sent_at = 0.0
        self._yielded_at = 0.0

    async def send(
        self, data: Payload, *, timeout: float | None = None, **attributes: Unpack[EventOptions]
    ) -> asyncio.Future[Receipt]:
        """Buffers an event and returns the future of its receipt. Waits only while the buffer is full.

        A failure is reported through the future. Cancelling the future does not withdraw the event. If the buffer
        is still full after `timeout` seconds, raises DEADLINE without buffering the event.
        """
        future: asyncio.Future[Receipt] = self._loop.create_future()
        event = PendingEvent(build(data, attributes), future)
        if timeout is not None or self._is_full():
            await self._wait_for_capacity(timeout)
        self._submit(event)
        # A loop of sends must let the event loop transmit.
        if self._sent_at - self._yielded_at > YIELD_INTERVAL_S:
            self._connection.check_loop()
            await asyncio.sleep(0)
            self._yielded_at = time.monotonic()
        return future

    async def publish(
        self, data: Payload, *, timeout: float | None = None, **attributes: Unpack[EventOptions]
    ) -> Receipt:
        """Publishes an event and waits for its receipt. Raises DEADLINE after `timeout` seconds.

        If the wait times out or is cancelled, the event may still be stored.
        """
        return await self._publish(build(data, attributes), None, timeout)

    async def flush(self, timeout: float | None = None) -> None:
        """Waits until no event is buffered, or raises DEADLINE. Failures are reported through the futures of `send`."""
        check_timeout(timeout)
        if self._is_busy():
            await within(timeout, "flushing", self._wait_until_empty())

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Flushes for up to `timeout` seconds, and then fails the events that are still buffered."""
        check_seconds("timeout", timeout)
        deadline = time.monotonic() + timeout
        try:
            while self._task and self._is_busy() and time.monotonic() < deadline:
                await self._progress.wait(deadline - time.monotonic())
        finally:
            self._refusal = self._refusal or closed("producer")
            self._abort(closed("producer"))

    async def __aenter__(self) -> Self:
        await self._open_session()
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        await self.close(close_timeout(error))

    async def _wait_until_empty(self) -> None:
        while self._is_busy():
            await self._progress.wait()

    async def _publish(
        self, event: events_pb2.Event, condition: events_pb2.Condition | None, timeout: float | None
    ) -> Receipt:
        self._connection.check_loop()
        started_at = time.monotonic()
        future: asyncio.Future[Receipt] = self._loop.create_future()
        pending = PendingEvent(event, future, condition)
        await self._wait_for_capacity(timeout)
        self._submit(pending)
        return await within(timeout, "publishing", future, started_at=started_at)

    def _submit(self, event: PendingEvent) -> None:
        if self._refusal:
            raise copy.copy(self._refusal)
        self._enqueue(event)

    def _is_busy(self) -> bool:
        return self._blocked_senders > 0 or self._buffered_bytes() > 0

    def _is_full(self) -> bool:
        return self._blocked_senders > 0 or self._buffered_bytes() >= self._buffer_bytes

    async def _wait_for_capacity(self, timeout: float | None) -> None:
        check_timeout(timeout)
        if not self._is_full():
            return
        # The lock is fair, so blocked senders keep their order.
        self._blocked_senders += 1
        try:
            await within(timeout, "waiting for buffer capacity", self._take_turn(), retry=Retry.SAME)
        finally:
            self._blocked_senders -= 1
            self._progress.notify()

    async def _take_turn(self) -> None:
        async with self._capacity_lock:
            while self._buffered_bytes() >= self._buffer_bytes:
                await self._progress.wait()

    def _buffered_bytes(self) -> int:
        state = self._state
        return self._intake_bytes + (state.buffered_bytes if state else 0)

    def _enqueue(self, event: PendingEvent) -> None:
        self._sent_at = now = time.monotonic()
        if self._refusal:
            event.fail(self._refusal)
        elif self._is_streaming and self._state:
            if self._state.add(event, now):
                self._sendable.notify()
        else:
            self._intake.append(event)
            self._intake_bytes += event.cost
            self._intake_since = min(self._intake_since, now)
            self._task = self._task or spawn(self._run())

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
            while self._buffered_bytes():
                try:
                    await self._use_stream()
                except WeftError as error:
                    await self._recover(error)
        finally:
            timer.cancel()
            if self._task is asyncio.current_task(self._loop):
                self._task = None
                if self._buffered_bytes():
                    self._abort(closed("producer"))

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
                log.warning("cannot publish to %r, still trying: %s", self.topic, error)
            await asyncio.sleep(backoff(self._failures, error))
        elif error.code is ErrorCode.UNKNOWN_TOPIC and state:
            # If nothing was pending for the deleted topic, new events go to its successor, if it has one.
            self._end_session(error, fail_intake=state.buffered_bytes > 0)
        else:
            self._end_session(error, fail_intake=not was_streaming)

    async def _open_session(self) -> None:
        async with self._session_lock:
            if not self._open.producer_id:
                request = events_pb2.OpenProducerRequest(name=self._name)
                session = await self._connection.call("Events/OpenProducer", request, events_pb2.OpenProducerResponse)
                self._open.producer_id = session.producer_id
                self._open.producer_epoch = session.producer_epoch

    async def _use_stream(self) -> None:
        """Publishes on one stream. Always ends with an error."""
        await self._open_session()
        node = await self._connection.acquire()
        compresses = self._compresses and node.accepts_compression
        stream = node.duplex("Events/PublishStream", events_pb2.PublishStreamResponse, compresses=compresses)
        try:
            self._open.topic_id = self._state.topic_id if self._state else 0
            topic = (await stream.open(events_pb2.PublishStreamRequest(open=self._open))).opened.topic
            first_keyless = random.randrange(topic.partitions)
            state = self._state or ProducerState(topic, self._linger, first_keyless, self._connection.metrics)
            state.configure(topic)
            self._state = state
            self._is_streaming = True
            self._last_error = None
            for event in self._take_intake():
                state.add(event, time.monotonic())
            self._progress.notify()
            await self._read_answers(stream, state)
        except WeftError as error:
            self._connection.report(node, error)
            # A node without gzip rejects a compressed stream as unimplemented.
            if compresses and error.code is ErrorCode.FEATURE_LEVEL:
                node.accepts_compression = False
                raise WeftError(error.code, error.message, Retry.SAME) from None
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
                self._progress.notify()
                if not state.failure and any(error.code is ErrorCode.NOT_READY for error in errors):
                    raise WeftError(ErrorCode.UNREACHABLE, "the node is not ready", Retry.SAME)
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
            await asyncio.sleep(min(self._timeout / 4, 1.0))
            now = time.monotonic()
            state = self._state
            if now - min(self._intake_since, state.stalled_since() if state else math.inf) > self._timeout:
                cause = self._connection.last_error or self._last_error or (state.last_error if state else None)
                message = f"no receipt from topic {self.topic!r} within {self._timeout:g} s"
                code = cause.code if cause else ErrorCode.DEADLINE
                self._abort(WeftError(code, f"{message}: {cause.message}" if cause else message, Retry.SAME))
                return
            if not self._buffered_bytes() and now - self._sent_at > IDLE_STREAM_S:
                self._stop_task()
                return

    def _abort(self, error: WeftError) -> None:
        self._stop_task()
        self._end_session(error, fail_intake=True)

    def _stop_task(self) -> None:
        if self._task:
            self._task.cancel()
        self._task = None
        self._is_streaming = False

    def _end_session(self, error: WeftError, *, fail_intake: bool = False) -> None:
        state = self._state
        if error.code is ErrorCode.PRODUCER_FENCED and self._name:
            self._refusal = error
        if (state and state.buffered_bytes) or (self._intake and error.retry is Retry.SAME):
            log.warning("buffered events for %r have failed: %s", self.topic, error)
        if state:
            state.fail_all(error)
        if fail_intake or self._refusal:
            events = self._take_intake()
            if self._connection.metrics:
                self._connection.metrics.on_sent(self.topic, len(events), error)
            for event in events:
                event.fail(error)
        # A session that has numbered no batch can be used again.
        if state:
            self._open.producer_id = 0
        self._state = None
        self._progress.notify()


def _rejects_token(answer: events_pb2.PublishAnswer) -> bool:
    return answer.HasField("error") and answer.error.code == errors_pb2.ERROR_CODE_UNAUTHENTICATED
