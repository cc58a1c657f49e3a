"""The streams of a consumer on one topic."""

from __future__ import annotations

import asyncio
import time

from ._connection import Connection
from ._consumer_state import ConsumerState
from ._delivery_queue import DeliveryQueue
from ._errors import ErrorCode, Retry, WeftError
from ._node import Stream
from ._tasks import Signal, backoff, log, spawn
from .v1 import events_pb2

SubscribeStream = Stream[events_pb2.SubscribeResponse]


class Subscription:
    """Keeps a stream open across failovers, and extends the deadlines of its deliveries."""

    def __init__(
        self,
        connection: Connection,
        request: events_pb2.SubscribeOpen,
        hold_max: float,
        queue: DeliveryQueue,
        group_id: int = 0,
    ) -> None:
        self._connection = connection
        self._request = request
        self._hold_max = hold_max
        self._queue = queue
        self._sendable = Signal()
        self._settings_changed = Signal()
        self._group_id = group_id
        self._ack_deadline = 30.0
        self._is_streaming = False
        self._is_leaving = False
        self._failures = 0
        self.state = ConsumerState(request.topic, self._sendable.notify, queue.on_stale)
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.last_error: WeftError | None = None
        self.task = spawn(self._run())

    def reopen(self) -> Subscription:
        """Returns the subscription that continues this one after it has left."""
        return Subscription(self._connection, self._request, self._hold_max, self._queue, self._group_id)

    def leave(self) -> None:
        """Returns the deliveries that the application has not seen, and ends `task` once the acks are confirmed."""
        self.state.release_unstarted()
        self._is_leaving = True
        self._sendable.notify()
        if not self._is_streaming and not self.state.has_unconfirmed_acks():
            self.task.cancel()

    async def _run(self) -> None:
        try:
            while True:
                try:
                    await self._use_stream()
                except WeftError as error:
                    self.state.on_stream_lost()
                    self.last_error = error
                    if self._is_leaving and not self.state.has_unconfirmed_acks():
                        return
                    if not self._connection.may_reopen(error, has_opened=self._group_id != 0):
                        raise
                    self._failures += 1
                    if self._failures % 30 == 5:
                        log.warning("cannot consume from %r, still trying: %s", self._request.topic, error)
                    await asyncio.sleep(backoff(self._failures, error))
        finally:
            message = "the consumer ended before the ack was confirmed"
            self.state.fail_acks(WeftError(ErrorCode.OUTCOME_UNKNOWN, message, Retry.IF_IDEMPOTENT))

    async def _use_stream(self) -> None:
        """Consumes from one stream. Always ends with an error."""
        node = await self._connection.acquire_for_subscriber(has_opened=self._group_id != 0)
        stream = node.duplex("Events/Subscribe", events_pb2.SubscribeResponse)
        helpers = []
        try:
            opened = (await stream.open(events_pb2.SubscribeRequest(open=self._request))).opened
            if self._group_id not in (0, opened.group.id):
                raise WeftError(ErrorCode.UNKNOWN_GROUP, f"the group {self._request.group!r} was deleted")
            self._group_id = opened.group.id
            self._request.topic_id = opened.topic.id
            self._ack_deadline = opened.ack_deadline_ms / 1000
            self.state.max_deliveries = opened.group.settings.max_deliveries
            self._is_streaming = True
            self.state.output_acks.is_supported = opened.accepts_outputs
            # Nodes that are too old for outputs keep their subscriptions open while they are isolated.
            if opened.accepts_outputs:
                node.streams.consumers.add(stream.call)
            if not self.opened.done():
                self.opened.set_result(None)
            helpers = [spawn(self._write_frames(stream)), spawn(self._extend_deadlines())]
            while True:
                self._apply(await stream.read())
        except WeftError as error:
            self._connection.report(node, error)
            raise
        finally:
            self._is_streaming = False
            stream.cancel()
            for helper in helpers:
                helper.cancel()

    def _apply(self, response: events_pb2.SubscribeResponse) -> None:
        self._failures = 0
        kind = response.WhichOneof("frame")
        if kind == "deliveries":
            self._queue.add(self.state.on_deliveries(response.deliveries, time.monotonic()))
        elif kind == "ack":
            self.state.on_ack_answer(response.ack)
        elif kind == "epoch":
            self.state.on_generation(response.epoch.partition, (response.epoch.epoch, 0))
        elif kind == "settings" and response.settings.group.ack_deadline_ms:
            self._ack_deadline = response.settings.group.ack_deadline_ms / 1000
            self.state.max_deliveries = response.settings.group.settings.max_deliveries
            self._settings_changed.notify()

    async def _write_frames(self, stream: SubscribeStream) -> None:
        while True:
            frames = self.state.take_frames()
            for frame in frames:
                if not await stream.write(frame.SerializeToString()):
                    return
            if frames:
                continue
            if self._is_leaving and self.state.output_acks.is_empty():
                # Deliveries can have arrived while acks with outputs were pending.
                self.state.release_unstarted()
                for frame in self.state.take_frames():
                    await stream.write(frame.SerializeToString())
                await stream.write(None)
                return
            await self._sendable.wait(self.state.output_acks.retry_delay())

    async def _extend_deadlines(self) -> None:
        settled_count = self.state.settled_count
        while True:
            missed_at = time.monotonic() + self._ack_deadline
            await self._settings_changed.wait(self._ack_deadline / 3)
            now = time.monotonic()
            if now > missed_at:
                log.warning(
                    "the event loop was blocked beyond the ack deadline of %r, so events may be redelivered: "
                    "run blocking code with asyncio.to_thread, or use weft.blocking",
                    self._request.topic,
                )
            if settled_count != self.state.settled_count:
                settled_count = self.state.settled_count
                self._queue.progress_at = now
            oldest_allowed = now - self._hold_max
            if self._queue.progress_at < oldest_allowed:
                self.state.release_unstarted(received_before=oldest_allowed)
            self.state.extend(started_after=oldest_allowed)
