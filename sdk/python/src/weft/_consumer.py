"""Consumers of a group, as an iterator or with a handler."""

from __future__ import annotations

import asyncio
import copy
from collections.abc import AsyncIterator, Iterable
from typing import TYPE_CHECKING, Literal, TypedDict

from ._arguments import check_options, check_seconds, choose, in_range, positive, to_list, to_millis
from ._connection import Connection
from ._delivery import Delivery
from ._dispatch import DeliveryQueue, Handler, WorkerPool, check_handler
from ._errors import ErrorCode, Retry, WeftError, closed, invalid
from ._producer import CLOSE_TIMEOUT_S, close_timeout
from ._subscription import Subscription
from ._tasks import Signal, log, spawn
from .v1 import events_pb2

if TYPE_CHECKING:
    from typing_extensions import Self

PREFETCH_MAX = 10_000
LEAVE_TIMEOUT_S = 10.0
START_POSITIONS = {"earliest": events_pb2.START_AT_EARLIEST, "now": events_pb2.START_AT_NOW}


class ConsumerOptions(TypedDict, total=False):
    """Keyword arguments of `Client.consume`."""

    concurrency: int
    """The number of handlers that `Consumer.run` runs at once, always on different keys. Defaults to 1."""
    prefetch: int
    """The maximum number of unsettled deliveries per topic. Defaults to 256, and is at least `concurrency`."""
    hold_max: float
    """Seconds for which a delivery's deadline is extended before it becomes stale. Defaults to 3,600."""
    start: Literal["earliest", "now"]
    """The initial position, if this consumer creates the group. Defaults to "earliest"."""
    ack_deadline: float
    """The ack deadline in seconds, if this consumer creates the group. Defaults to 30."""
    filter: str
    """A filter such as `type = order.placed`, if this consumer creates the group."""


class Consumer:
    """A member of a consumer group. It joins when it is first used, and reconnects after transient failures.

    Iterate over it and settle each delivery, or pass a handler to `run`. Leaving an `async for` loop closes the
    consumer, unless it is in an `async with` block. Errors such as UNKNOWN_TOPIC end it, and are raised.
    """

    def __init__(
        self, connection: Connection, topics: str | Iterable[str], group: str, options: ConsumerOptions
    ) -> None:
        check_options(options, ConsumerOptions)
        names = dict.fromkeys(to_list(topics))
        if not names or not group:
            raise invalid("a consumer needs a topic and a group; to read without a group, use observe()")
        self._connection = connection
        self._concurrency = in_range("concurrency", options.get("concurrency", 1), 1, PREFETCH_MAX)
        self._hold_max = positive("hold_max", options.get("hold_max", 3600.0))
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
            )
            for name in names
        ]
        self._queue = DeliveryQueue()
        self._subscriptions: list[Subscription] = []
        self._pool: WorkerPool | None = None
        self._failure: WeftError | None = None
        self._closing: asyncio.Task[None] | None = None
        self._stopped = Signal()
        self._is_managed = False

    async def run(self, handler: Handler) -> None:
        """Calls `await handler(delivery)` for each event, until the consumer is closed or this call is cancelled.

        Returning acks the event; returned bytes or text become the result for publishers that wait with
        `ack="handled"`. Raising nacks it. The handler is cancelled if its delivery becomes stale.
        """
        check_handler(handler)
        if self._pool:
            raise RuntimeError("the consumer already has a handler; create another consumer")
        self._start()
        self._pool = WorkerPool(self._queue, handler, self._concurrency)
        try:
            while not self._queue.is_stopped:
                await self._stopped.wait()
        except asyncio.CancelledError as error:
            await self.close(close_timeout(error))
            raise
        await self.close()
        self._raise_failure()

    async def receive(self) -> Delivery:
        """Waits for the next delivery. It is safe to cancel, for example with `asyncio.wait_for`."""
        self._start()
        delivery = await self._queue.next()
        if delivery is None:
            self._raise_failure()
            raise closed("consumer")
        return delivery

    async def __aiter__(self) -> AsyncIterator[Delivery]:
        self._start()
        try:
            while delivery := await self._queue.next():
                yield delivery
            self._raise_failure()
        finally:
            if not self._is_managed:
                self._begin_close(CLOSE_TIMEOUT_S)

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Leaves the group: returns prefetched events, gives handlers `timeout` seconds, and flushes the acks.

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
                if not subscription.opened.done():
                    timed_out = WeftError(ErrorCode.UNREACHABLE, "no node is reachable to join the group", Retry.SAME)
                    raise subscription.last_error or timed_out
        except BaseException:
            self._begin_close(0)
            raise
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        await self.close(close_timeout(error))

    def _start(self) -> None:
        if self._subscriptions or self._closing:
            return
        for request in self._requests:
            subscription = Subscription(self._connection, request, self._hold_max, self._add, self._queue.on_stale)
            subscription.task.add_done_callback(self._on_subscription_end)
            self._subscriptions.append(subscription)

    def _add(self, deliveries: list[Delivery]) -> None:
        # Deliveries that arrive while the consumer is closing are released last; the node would only resend them.
        if not self._queue.is_stopped:
            self._queue.add(deliveries)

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
            self._closing = spawn(self._leave(timeout))
        return self._closing

    async def _leave(self, timeout: float) -> None:
        workers = list(self._pool.workers) if self._pool else []
        streams = [subscription.task for subscription in self._subscriptions]
        try:
            if workers:
                await asyncio.wait(workers, timeout=timeout)
            for subscription in self._subscriptions:
                subscription.state.release_unstarted()
                subscription.leave()
            if streams:
                _, unfinished = await asyncio.wait(streams, timeout=min(max(timeout, 1.0), LEAVE_TIMEOUT_S))
                if unfinished:
                    log.warning("the consumer closed without a response from the node; events may be redelivered")
        finally:
            for task in (*workers, *streams):
                task.cancel()
