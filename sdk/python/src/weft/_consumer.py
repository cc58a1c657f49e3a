"""Consumers of a group, as an iterator or with a handler."""

import asyncio
import copy
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Literal, Self, TypedDict

from . import _sigterm
from ._arguments import check_options, check_seconds, check_timeout, choose, in_range, positive, to_list, to_millis
from ._connection import Connection
from ._delivery import Delivery, describe_failure
from ._delivery_queue import DeliveryQueue
from ._dispatch import PREFETCH_MAX, BatchHandler, BatchLimits, Handler, WorkerPool, check_handler
from ._errors import ErrorCode, Retry, WeftError, closed, invalid
from ._prefetch import Prefetch
from ._producer import CLOSE_TIMEOUT_S, close_timeout
from ._stream_monitor import STREAM_HEARTBEAT_MS
from ._subscription import ConsumerContext, Subscription
from ._tasks import Signal, log, spawn
from ._timeouts import CANCELLATION_GRACE_S, EXTRA_HUNG_MAX, check_interval, nack_hung_redelivery, report_timeout
from .v1 import events_pb2
lazy from ._client import Client

IDLE_POLL_INTERVAL_S = 0.02
LEAVE_TIMEOUT_S = 10.0
CLOSED_REASON = "the consumer closed before the delivery was settled"
START_POSITIONS = {"earliest": events_pb2.START_AT_EARLIEST, "now": events_pb2.START_AT_NOW}


class ConsumerOptions(TypedDict, total=False):
    """Keyword arguments of `Client.consume`."""

    concurrency: int
    """The number of handlers that `Consumer.run` runs at once, always on different keys. Defaults to 1."""
    prefetch: int
    """The maximum number of unsettled deliveries per topic. Defaults to 256, and is at least `concurrency`.

    Within this limit, the consumer fetches only about 100 ms of work ahead.
    """
    prioritize: bool
    """Prefers the topics in the order in which they are listed. By default, they take turns."""
    timeout: float
    """Seconds after which an unsettled delivery is nacked, and its handler is cancelled. Defaults to 3,600.

    A handler that does not return then is replaced. `Consumer.run` raises DEADLINE if too many accumulate.
    """
    hold_max: float
    """Another name for `timeout`."""
    start: Literal["earliest", "now"]
    """The initial position, if this consumer creates the group. Defaults to "earliest"."""
    ack_deadline: float
    """The ack deadline in seconds, if this consumer creates the group. Defaults to 30."""
    filter: str
    """A filter such as `type = order.placed`, if this consumer creates the group."""
    update_group: bool
    """Applies a wider `filter` and a longer `ack_deadline` to an existing group, on joining. Defaults to False."""


class Consumer:
    """A member of a consumer group. It joins when it is first used, and reconnects after transient failures.

    Iterate over it and settle each delivery, or pass a handler to `run`. Leaving an `async for` loop closes the
    consumer, unless it is in an `async with` block. Errors such as UNKNOWN_TOPIC end it, and are raised.
    """

    def __init__(
        self,
        connection: Connection,
        topics: str | Iterable[str],
        group: str,
        options: ConsumerOptions,
        client: Client,
    ) -> None:
        check_options(options, ConsumerOptions)
        names = dict.fromkeys(to_list(topics))
        if not names or not group:
            raise invalid("a consumer needs a topic and a group; to read without a group, use observe()")
        self._connection = connection
        self._concurrency = in_range("concurrency", options.get("concurrency", 1), 1, PREFETCH_MAX)
        self._timeout = positive("timeout", options.get("timeout", options.get("hold_max", 3600.0)))
        self._requests = [
            events_pb2.SubscribeOpen(
                topic=name,
                namespace=connection.config.namespace,
                group=group,
                start=choose("start", options.get("start", "earliest"), START_POSITIONS),
                ack_deadline_ms=to_millis("ack_deadline", options.get("ack_deadline", 0)),
                filter=options.get("filter", ""),
                prefetch=max(in_range("prefetch", options.get("prefetch", 256), 1, PREFETCH_MAX), self._concurrency),
                watch_settings=True,
                heartbeat_ms=STREAM_HEARTBEAT_MS,
            )
            for name in names
        ]
        self._group = group
        metrics = connection.metrics
        on_taken = (lambda taken: metrics.on_consumed(taken.topic, group)) if metrics else None
        priorities = list(names) if options.get("prioritize") else []
        self._queue = DeliveryQueue(Prefetch(self._requests[0].prefetch, priorities), on_taken)
        update = None
        if options.get("update_group"):
            ack_deadline_ms = self._requests[0].ack_deadline_ms or None
            update = events_pb2.GroupSettings(filter=options.get("filter"), ack_deadline_ms=ack_deadline_ms)
        self._context = ConsumerContext(connection, self._queue, self._free, update)
        self._close_client = client.close
        self._reply = client.reply
        self._close_reason = CLOSED_REASON
        self._subscriptions: list[Subscription] = []
        self._pool: WorkerPool | None = None
        self._failure: WeftError | None = None
        self._closing: asyncio.Task[None] | None = None
        self._suspending: asyncio.Task[None] | None = None
        self._watchdog: asyncio.Task[None] | None = None
        self._resumed = Signal()
        self._stopped = Signal()
        self._is_managed = False
        self._is_in_use = False

    @property
    def paused(self) -> bool:
        """Whether `pause` is in effect."""
        return self._queue.is_paused

    async def run(self, handler: Handler) -> None:
        """Calls `await handler(delivery)` for each event, until the consumer is closed or this call is cancelled.

        Returning acks the event; returned bytes or text become the result for publishers that wait with
        `ack="handled"`, and the reply to a request that the handler has not replied to. Raising nacks the event. The
        handler is cancelled if its delivery becomes stale.

        Unless the application handles SIGTERM, that signal ends the process only after the running handlers finish.
        """
        await self._run(handler, None)

    async def run_batch(self, handler: BatchHandler, max_events: int = 100, max_wait: float = 0.1) -> None:
        """Like `run`, but passes lists of up to `max_events` deliveries, at most `max_wait` seconds after the first.

        Returning acks, and raising nacks, each delivery that the handler has not settled itself. A batch has at most
        one event per key and topic. `concurrency` counts batches, and `prefetch` is raised to fill them.

        If a batch fails after a redelivery, or in a group that allows only one delivery, the handler is called again
        with each half, so that only an event that fails alone is dead-lettered.
        """
        await self._run(handler, BatchLimits.checked(max_events, max_wait))

    async def receive(self, timeout: float | None = None) -> Delivery:
        """Waits for the next delivery. Raises TimeoutError after `timeout` seconds. It is safe to cancel."""
        check_timeout(timeout)
        self._start()
        delivery = await self._queue.next(timeout)
        if delivery is None:
            self._raise_failure()
            raise closed("consumer")
        return delivery

    def pause(self) -> None:
        """Stops passing deliveries to the application. A handler may call this.

        Prefetched events go to other members. Once the application has settled the deliveries that it has, the
        consumer leaves the group.
        """
        self._queue.pause()
        self._apply_pause()

    def resume(self) -> None:
        """Ends a pause."""
        self._queue.is_paused = False
        self._apply_pause()

    async def __aiter__(self) -> AsyncIterator[Delivery]:
        self._start()
        try:
            with self._finishing_jobs(asyncio.get_running_loop()):
                while delivery := await self._queue.next():
                    yield delivery
                await _sigterm.wait_if_terminating()
            self._raise_failure()
        finally:
            if not self._is_managed:
                self._begin_close(CLOSE_TIMEOUT_S)

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Leaves the group: returns prefetched events, gives handlers `timeout` seconds, and flushes the acks.

        Deliveries that the application got and has not settled by then are nacked. After SIGTERM, the default timeout
        does not apply to handlers.

        In a handler of this consumer, it returns immediately, and `run` returns when the consumer has left.
        """
        check_seconds("timeout", timeout)
        closing = self._begin_close(timeout)
        if not (self._pool and asyncio.current_task() in self._pool.workers):
            await asyncio.wait([closing])

    async def __aenter__(self) -> Self:
        self._is_managed = True
        self._start()
        try:
            for subscription in self._subscriptions:
                outcomes = [subscription.opened, subscription.task]
                await asyncio.wait(outcomes, timeout=self._connection.config.timeout, return_when="FIRST_COMPLETED")
                self._raise_failure()
                if not (subscription.opened.done() or self.paused):
                    timed_out = WeftError(ErrorCode.UNREACHABLE, "no node is reachable to join the group", Retry.SAME)
                    raise subscription.last_error or timed_out
        except BaseException:
            self._begin_close(0)
            raise
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        self._note_failure(error)
        await self.close(close_timeout(error))

    def _note_failure(self, error: object) -> None:
        if isinstance(error, Exception):
            self._close_reason = describe_failure(error)

    def _finishing_jobs(self, loop: asyncio.AbstractEventLoop) -> AbstractContextManager[None]:
        return _sigterm.finishing_jobs(_sigterm.Worker(loop, self._finish_jobs, self._close_client))

    async def _finish_jobs(self) -> None:
        """Starts no more jobs, and closes once the running ones have ended."""
        if not self._pool:
            self.pause()
            while self._has_started_delivery() and not (self._queue.is_asking() or self._closing):
                await asyncio.sleep(IDLE_POLL_INTERVAL_S)
        await asyncio.wait([self._begin_close(math.inf)])

    async def _run(self, handler: Callable[[Any], object], batches: BatchLimits | None) -> None:
        check_handler(handler)
        if self._pool:
            raise RuntimeError("the consumer already has a handler; create another consumer")
        if batches:
            self._raise_prefetch(min(batches.max_events * self._concurrency, PREFETCH_MAX))
        self._start()
        on_processed = self._on_processed if self._connection.metrics else None
        self._pool = WorkerPool(self._queue, handler, self._concurrency, batches, on_processed, self._reply)
        with self._finishing_jobs(asyncio.get_running_loop()):
            try:
                while not self._queue.is_stopped:
                    await self._stopped.wait()
            except asyncio.CancelledError as error:
                await self.close(close_timeout(error))
                raise
            await self.close()
            await _sigterm.wait_if_terminating()
        self._raise_failure()

    def _on_processed(self, topic: str, seconds: float, error: BaseException | None) -> None:
        if metrics := self._connection.metrics:
            metrics.on_processed(topic, self._group, seconds, error)

    def _raise_prefetch(self, prefetch: int) -> None:
        if prefetch <= self._requests[0].prefetch:
            return
        for request in self._requests:
            request.prefetch = prefetch
        self._queue.prefetch.limit = prefetch
        self._queue.wake()

    def _start(self) -> None:
        self._is_in_use = True
        if self._subscriptions or self._closing or self.paused:
            return
        self._connection.check_loop()
        self._watch([Subscription(self._context, request) for request in self._requests])
        self._watchdog = spawn(self._enforce_timeout())

    async def _enforce_timeout(self) -> None:
        while True:
            await asyncio.sleep(check_interval(self._timeout))
            started_before = time.monotonic() - self._timeout
            if self._pool:
                self._pool.replace_hung(started_before - CANCELLATION_GRACE_S)
                for redelivery in self._queue.remove_hung_redeliveries(time.monotonic(), self._timeout):
                    nack_hung_redelivery(redelivery)
                if (hung := len(self._pool.hung)) > self._concurrency + EXTRA_HUNG_MAX and not self._closing:
                    message = f"{hung} handlers have not returned after their timeout: restart the process"
                    self._failure = WeftError(ErrorCode.DEADLINE, message)
                    self._begin_close(CLOSE_TIMEOUT_S)
            for subscription in self._subscriptions:
                subscription.state.time_out(started_before, partial(report_timeout, timeout=self._timeout))

    def _free(self) -> int:
        return self._queue.free(self._has_started_delivery)

    def _has_started_delivery(self) -> bool:
        return any(each.state.has_started_delivery() for each in self._subscriptions)

    def _watch(self, subscriptions: list[Subscription]) -> None:
        self._subscriptions = subscriptions
        for subscription in subscriptions:
            subscription.task.add_done_callback(self._on_subscription_end)

    def _apply_pause(self) -> None:
        self._queue.wake()
        self._resumed.notify()
        if self._is_in_use:
            self._start()
        if self.paused and self._subscriptions and not self._closing:
            self._suspending = self._suspending or spawn(self._suspend())

    async def _suspend(self) -> None:
        """Leaves the group once the application is idle, and joins it again when the consumer is not paused."""
        try:
            while self.paused and not self._is_idle():
                await asyncio.sleep(IDLE_POLL_INTERVAL_S)
            if not self.paused:
                return
            self._queue.suspend()
            for subscription in self._subscriptions:
                subscription.task.remove_done_callback(self._on_subscription_end)
            await self._leave_group(LEAVE_TIMEOUT_S)
            while self.paused:
                await self._resumed.wait()
            self._queue.is_suspended = False
            self._watch([subscription.reopen() for subscription in self._subscriptions])
        finally:
            self._suspending = None

    def _is_idle(self) -> bool:
        return not (self._queue.running_count or self._has_started_delivery())

    def _on_subscription_end(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error and not self._closing:
            self._failure = error if isinstance(error, WeftError) else WeftError(ErrorCode.INTERNAL, repr(error))
        self._begin_close(CLOSE_TIMEOUT_S)

    def _raise_failure(self) -> None:
        if self._failure:
            raise copy.copy(self._failure)

    def _begin_close(self, timeout: float) -> asyncio.Task[None]:
        if self._closing is None:
            self._queue.stop()
            self._stopped.notify()
            if self._suspending:
                self._suspending.cancel()
            self._closing = spawn(self._leave(timeout))
        return self._closing

    async def _leave(self, timeout: float) -> None:
        pool = self._pool
        try:
            if pool:
                await pool.wait_until_ended(timeout)
            if pool and isinstance(timeout, _sigterm.DefaultTimeout) and _sigterm.is_received():
                await pool.wait_until_ended(self._timeout)
            if (pool or _sigterm.is_received()) and self._has_started_delivery():
                log.warning(
                    "the consumer of group %r closed before its running jobs finished, so they will run again; to let "
                    "a handler finish, call close() with a longer timeout",
                    self._group,
                )
            await self._leave_group(min(max(timeout, 1.0), LEAVE_TIMEOUT_S))
        finally:
            workers = pool.workers | pool.hung if pool else ()
            for task in filter(None, (self._watchdog, *workers, *(each.task for each in self._subscriptions))):
                task.cancel()

    async def _leave_group(self, timeout: float) -> None:
        if not self._subscriptions:
            return
        for subscription in self._subscriptions:
            subscription.leave(self._close_reason)
        _, unfinished = await asyncio.wait([each.task for each in self._subscriptions], timeout=timeout)
        for task in unfinished:
            task.cancel()
        if unfinished:
            log.warning("the consumer left its group without a response from the node; events may be redelivered")
