"""The streams of a consumer on one topic."""

import asyncio
import secrets
import time
from collections.abc import Callable
from typing import NamedTuple

from ._connection import Connection
from ._consumer_state import ConsumerState
from ._delivery import Delivery
from ._delivery_queue import DeliveryQueue
from ._errors import ErrorCode, Retry, WeftError
from ._node import Stream
from ._tasks import Signal, backoff, log, spawn
from .v1 import events_pb2

SubscribeStream = Stream[events_pb2.SubscribeResponse]


# How long a node keeps the deliveries of a consumer that has no stream.
CLAIM_TIMEOUT_S = 10.0
# The time between writes of acks, while the application has enough other deliveries to work on.
ACK_INTERVAL_S = 0.025


class ConsumerContext(NamedTuple):
    """The parts of a consumer that its subscriptions share."""

    connection: Connection
    queue: DeliveryQueue
    free: Callable[[], int]
    """Returns how many deliveries the application can start now."""
    group_update: events_pb2.GroupSettings | None
    """The settings to apply to an existing group before joining it."""


class Subscription:
    """Keeps a stream open across failovers, and extends the deadlines of its deliveries."""

    def __init__(self, context: ConsumerContext, request: events_pb2.SubscribeOpen, group_id: int = 0) -> None:
        self._context = context
        self._connection = context.connection
        self._request = request
        self._request.claims.consumer_id = secrets.randbits(63) + 1
        self._queue = queue = context.queue
        # A later update would undo an operator's change.
        self._group_update = None if group_id else context.group_update
        self._abandon_timer: asyncio.TimerHandle | None = None
        self._tick_timer: asyncio.TimerHandle | None = None
        self._sendable = queue.changed
        self._settings_changed = Signal()
        self._group_id = group_id
        self._ack_deadline = 30.0
        self._is_streaming = False
        self._is_leaving = False
        self._is_group_paused = False
        self._failures = 0
        # The size of the node's window.
        self._window = 0
        self.state = ConsumerState(request.topic, self._sendable.notify, queue.on_stale)
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.last_error: WeftError | None = None
        self.task = spawn(self._run())

    def reopen(self) -> Subscription:
        """Returns the subscription that continues this one after it has left."""
        return Subscription(self._context, self._request, self._group_id)

    def leave(self, reason: str) -> None:
        """Nacks the started deliveries, releases the others, and ends `task` once the acks are confirmed."""
        self.state.nack_started(reason)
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
                    self._on_stream_lost()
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
            self._cancel_abandon_timer()
            if self._tick_timer:
                self._tick_timer.cancel()
            message = "the consumer ended before the ack was confirmed"
            self.state.fail_acks(WeftError(ErrorCode.OUTCOME_UNKNOWN, message, Retry.IF_IDEMPOTENT))

    def _on_stream_lost(self) -> None:
        self._remove_waiting()
        self.state.on_stream_lost()
        if self._abandon_timer is None:
            self._abandon_timer = asyncio.get_running_loop().call_later(CLAIM_TIMEOUT_S, self.state.abandon)

    def _cancel_abandon_timer(self) -> None:
        if self._abandon_timer:
            self._abandon_timer.cancel()
            self._abandon_timer = None

    def _set_ack_deadline(self, seconds: float) -> None:
        self._ack_deadline = seconds
        self.state.late_acks.set_ack_deadline(seconds)
        self._tick()

    def _tick(self) -> None:
        if self._tick_timer:
            self._tick_timer.cancel()
        late_acks = self.state.late_acks
        late_acks.tick(time.monotonic())
        self._tick_timer = asyncio.get_running_loop().call_later(late_acks.limit / 3, self._tick)

    def _remove_waiting(self) -> None:
        self._queue.remove(lambda delivery: delivery._state is self.state)

    async def _update_group(self, settings: events_pb2.GroupSettings) -> None:
        request = events_pb2.ConfigureGroupRequest(
            topic=self._request.topic,
            namespace=self._request.namespace,
            group=self._request.group,
            settings=settings,
            widen_only=True,
        )
        try:
            await self._connection.call("Topics/ConfigureGroup", request, events_pb2.Group)
        except WeftError as error:
            # Joining creates the group with these settings.
            if error.code is not ErrorCode.UNKNOWN_GROUP:
                raise

    def _open_frame(self) -> events_pb2.SubscribeRequest:
        self._request.window = self._wanted_window(time.monotonic())
        self._request.claims.stream += 1
        frame = events_pb2.SubscribeRequest(open=self._request)
        frame.open.claims.ranges.extend(self.state.claims())
        return frame

    async def _use_stream(self) -> None:
        """Consumes from one stream. Always ends with an error."""
        if self._group_update is not None:
            await self._update_group(self._group_update)
            self._group_update = None
        node = await self._connection.acquire_for_subscriber(has_opened=self._group_id != 0)
        stream = node.duplex("Events/Subscribe", events_pb2.SubscribeResponse)
        helpers = []
        try:
            opened = (await stream.open(self._open_frame())).opened
            self._cancel_abandon_timer()
            self._connection.log_warnings(opened.warnings)
            if self._group_id not in (0, opened.group.id):
                raise WeftError(ErrorCode.UNKNOWN_GROUP, f"the group {self._request.group!r} was deleted")
            self._group_id = opened.group.id
            self._request.topic_id = opened.topic.id
            self._set_ack_deadline(opened.ack_deadline_ms / 1000)
            self.state.max_deliveries = opened.group.settings.max_deliveries
            self.state.keeps_results = opened.group.settings.keep_results_ms > 0
            self._is_group_paused = opened.group.settings.paused
            self._window = self._request.window
            self._is_streaming = True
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
            deliveries = self.state.on_deliveries(response.deliveries, time.monotonic())
            if self._is_group_paused:
                _release(deliveries)
            else:
                self._queue.add(deliveries)
        elif kind == "ack":
            self.state.on_ack_answer(response.ack)
        elif kind == "cancelled":
            self.state.on_cancelled(response.cancelled)
        elif kind == "epoch":
            self.state.on_epoch(response.epoch)
        elif kind == "settings" and response.settings.group.ack_deadline_ms:
            self._set_ack_deadline(response.settings.group.ack_deadline_ms / 1000)
            self.state.max_deliveries = response.settings.group.settings.max_deliveries
            self.state.keeps_results = response.settings.group.settings.keep_results_ms > 0
            self._connection.log_warnings(response.settings.warnings)
            self._is_group_paused = response.settings.group.settings.paused
            self._settings_changed.notify()
            self._sendable.notify()

    def _is_halted(self) -> bool:
        queue = self._queue
        return self._is_group_paused or queue.is_paused or queue.is_stopped or self._is_leaving

    def _wanted_window(self, now: float) -> int:
        prefetch = self._queue.prefetch
        spare = prefetch.spare(self._request.topic, self._context.free(), now)
        if self._is_halted():
            return 0
        if spare < prefetch.limit:
            spare += self.state.started_count() + self._queue.blocked_count()
        return min(spare, prefetch.limit)

    def _release_waiting(self, now: float) -> None:
        if self._is_halted():
            self._remove_waiting()
            self.state.release_unstarted()
        if overdue := self._queue.remove_overdue(now):
            self._queue.prefetch.on_overdue({delivery.topic for delivery in overdue}, self._context.free())
            _release(overdue)

    def _take_frames(self) -> list[events_pb2.SubscribeRequest]:
        now = time.monotonic()
        self._release_waiting(now)
        window = self._wanted_window(now)
        frames = self.state.take_frames()
        if self._window != window:
            self._window = window
            # The acks would otherwise free slots of the old window.
            frames.insert(0, events_pb2.SubscribeRequest(window=window))
        return frames

    def _next_check_delay(self) -> float | None:
        now = time.monotonic()
        times = (self._queue.release_at(), self._queue.prefetch.turn_ends_at)
        delays = [self.state.output_acks.retry_delay(), *(at - now for at in times if at is not None)]
        return min((delay for delay in delays if delay is not None), default=None)

    async def _write_frames(self, stream: SubscribeStream) -> None:
        written_at = 0.0
        while True:
            await self._gather_acks(written_at + ACK_INTERVAL_S)
            frames = self._take_frames()
            for frame in frames:
                if not await stream.write(frame.SerializeToString()):
                    return
            if frames:
                written_at = time.monotonic()
                continue
            if self._is_leaving and self.state.output_acks.is_empty():
                # Deliveries can have arrived while acks with outputs were pending.
                self.state.release_unstarted()
                for frame in self.state.take_frames():
                    await stream.write(frame.SerializeToString())
                await stream.write(None)
                return
            await self._sendable.wait(self._next_check_delay())

    async def _gather_acks(self, due_at: float) -> None:
        """An ack frees a slot of the window, so acks wait only while they are fewer than the waiting deliveries."""
        while 0 < self.state.unsent_ack_count() < self._queue.waiting_count() and (now := time.monotonic()) < due_at:
            await self._sendable.wait(due_at - now)

    async def _extend_deadlines(self) -> None:
        while True:
            await self._settings_changed.wait(self._ack_deadline / 3)
            self.state.extend()


def _release(deliveries: list[Delivery]) -> None:
    for delivery in deliveries:
        delivery._state.release(delivery)
