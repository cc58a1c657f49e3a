"""The idempotent, batching producer."""

import asyncio
import copy
import time
from collections.abc import Iterable, MutableMapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Self, TypedDict, Unpack

from ._arguments import check_options, check_seconds, check_timeout, choose, in_range, positive, to_list, to_millis
from ._batches import EventOwner, PendingEvent
from ._config import Compression, is_compressed
from ._connection import Connection
from ._errors import Retry, WeftError, closed
from ._events import EventOptions, Payload, build
from ._producer_session import ProducerSession, SessionSettings
from ._receipts import ACK_LEVELS, AckLevel, Receipt
from ._sigterm import DefaultTimeout
from ._tasks import within
from ._unread_failures import SendFuture, UnreadFailures
from .v1 import events_pb2

CLOSE_TIMEOUT_S: float = DefaultTimeout(30.0)
INTERRUPTED_CLOSE_TIMEOUT_S: float = DefaultTimeout(3.0)
# Each turn of the event loop sends a batch to every idle partition, so more turns would make the batches smaller.
YIELD_INTERVAL_S = 0.005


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


def keeping(error: object) -> AbstractContextManager[None]:
    """Keeps a failed send from replacing the exception `error` with which a `with` block ends."""
    return nullcontext() if error is None else suppress(WeftError)


class Producer:
    """Publishes to one topic. Keeps the order of each key, and retries without creating duplicates.

    A client's unnamed producers with equal topic and settings share one stream, unless they use `ack="handled"`. Each
    still has its own buffer, and is flushed and closed alone.

    async with client.producer("orders") as producer:
        receipts = [await producer.send(order, key=customer) for customer, order in orders]
        await asyncio.gather(*receipts)
    """

    def __init__(
        self,
        connection: Connection,
        topic: str,
        options: ProducerOptions,
        sessions: MutableMapping[SessionSettings, ProducerSession] | None = None,
        failures: UnreadFailures | None = None,
    ) -> None:
        check_options(options, ProducerOptions)
        self.topic = topic
        self._connection = connection
        self._buffer_bytes = in_range("buffer_bytes", options.get("buffer_bytes", 32 << 20), 1, 1 << 40)
        settings = _session_settings(connection, topic, options)

        connection.check_loop()
        self._loop = asyncio.get_running_loop()
        if sessions is None or not settings.may_be_shared():
            sessions = {}
        self._session = sessions[settings] = sessions.get(settings) or ProducerSession(connection, settings)
        self._owner = EventOwner(self)
        self._session.producers.add(self._owner)
        self._progress = self._session.progress
        self._failures = failures or UnreadFailures({})
        self._closed: WeftError | None = None
        self._capacity_lock = asyncio.Lock()
        self._blocked_senders = 0
        self._yielded_at = 0.0

    async def send(
        self, data: Payload, *, timeout: float | None = None, **attributes: Unpack[EventOptions]
    ) -> asyncio.Future[Receipt]:
        """Buffers an event and returns the future of its receipt. Waits only while the buffer is full.

        A failure that is not read from the future is raised by the next `flush` or `close`. Cancelling the future does
        not withdraw the event. If the buffer is still full after `timeout` seconds, raises DEADLINE without buffering
        the event.
        """
        future = SendFuture(loop=self._loop)
        event = PendingEvent(build(data, attributes), future)
        event.on_failure = self._count_failure
        if timeout is not None or self._is_full():
            await self._wait_for_capacity(timeout)
        self._submit(event)
        # A loop of sends must let the event loop transmit.
        if self._session.sent_at - self._yielded_at > YIELD_INTERVAL_S:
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
        """Waits until no event is buffered, or raises DEADLINE.

        Raises the error of a `send` that has failed since the last flush, unless its future has been read.
        """
        check_timeout(timeout)
        if self._is_busy():
            await within(timeout, "flushing", self._wait_until_empty())
        self._raise_unread_failure()

    async def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Flushes for up to `timeout` seconds, and then fails the events that are still buffered. Raises like `flush`."""
        await self._close(timeout)
        self._raise_unread_failure()

    def _count_failure(self, future: Any, error: WeftError) -> None:
        future.tally = self._failures.add(error)

    def _raise_unread_failure(self) -> None:
        if error := self._failures.take():
            raise error

    async def _close(self, timeout: float) -> None:
        check_seconds("timeout", timeout)
        deadline = time.monotonic() + timeout
        try:
            while self._session.task and self._is_busy() and time.monotonic() < deadline:
                await self._progress.wait(deadline - time.monotonic())
        finally:
            if not self._closed:
                self._closed = closed("producer")
                self._session.leave(self._owner)

    async def __aenter__(self) -> Self:
        await self._session.open()
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        with keeping(error):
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

    @property
    def _refusal(self) -> WeftError | None:
        return self._session.refusal or self._closed

    def _submit(self, event: PendingEvent) -> None:
        if refusal := self._refusal:
            raise copy.copy(refusal)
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
        return self._owner.buffered_bytes

    def _enqueue(self, event: PendingEvent) -> None:
        if refusal := self._session.refusal or self._closed:
            event.fail(refusal)
            return
        event.owner = self._owner
        self._owner.buffered_bytes += event.cost
        self._session.add(event)


def _session_settings(connection: Connection, topic: str, options: ProducerOptions) -> SessionSettings:
    ack = choose("ack", options.get("ack", "committed"), ACK_LEVELS)
    handled_timeout_ms = to_millis("handled_timeout", options.get("handled_timeout", 0))
    timeout = positive("timeout", options.get("timeout", 120.0))
    if ack == events_pb2.ACK_HANDLED:
        timeout += handled_timeout_ms / 1000 or 30.0
    compression = options.get("compression")
    return SessionSettings(
        topic=topic,
        name=options.get("name", ""),
        ack=ack,
        groups=tuple(to_list(options.get("groups", ()))),
        handled_timeout_ms=handled_timeout_ms,
        linger=to_millis("linger", options.get("linger", 0.02)) / 1000,
        timeout=timeout,
        compresses=is_compressed(compression) if compression else connection.config.compresses,
    )
