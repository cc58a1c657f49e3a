"""The blocking producer."""

import concurrent.futures
import copy
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Self, Unpack

from .. import _producer
from .._arguments import check_timeout
from .._batches import PendingEvent
from .._errors import timed_out
from .._events import EventOptions, Payload, build
from .._receipts import Receipt
from .._tasks import log
from .._unread_failures import FailureTally
from ._loop_thread import LoopThread, blocking

# A concurrent.futures.Future, with its lock and condition, is much larger than an asyncio future.
FUTURE_OVERHEAD_BYTES = 1536
WARNING_INTERVAL_S = 10.0


class _SendFuture(Future[Receipt]):
    """Logs its failure, because, unlike an asyncio future, it would be silent if the caller discards it.

    Also notices when the application reads the failure.
    """

    tally: FailureTally | None = None

    def __init__(self, sender: Sender) -> None:
        super().__init__()
        self._sender = sender

    def set_exception(self, exception: BaseException | None) -> None:
        self._sender.warn(exception)
        super().set_exception(exception)

    def result(self, timeout: float | None = None) -> Receipt:
        self.exception(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        error = super().exception(timeout)
        if error:
            with self._sender.lock:
                if self.tally:
                    self.tally.read += 1
                    self.tally = None
        return error


class Sender:
    """Passes events from the application's threads to a producer on the event loop."""

    def __init__(self, thread: LoopThread, inner: _producer.Producer) -> None:
        self.thread = thread
        self.inner = inner
        # The difference is the size of the events on their way to the event loop. The loop takes no lock, because a
        # signal handler that closes the client can interrupt the thread that holds it.
        self.lock = threading.Lock()
        self._posted_bytes = 0
        self._enqueued_bytes = 0
        self._next_warning_at = 0.0

    def send(self, data: Payload, attributes: EventOptions, timeout: float | None) -> Future[Receipt]:
        check_timeout(timeout)
        return self._submit(_SendFuture(self), data, attributes, timeout)

    def publish(self, data: Payload, attributes: EventOptions, timeout: float | None) -> Receipt:
        self.thread.check_may_block()
        if timeout is None:
            return self._submit(Future(), data, attributes, None).result()
        check_timeout(timeout)
        deadline = time.monotonic() + timeout
        try:
            return self._submit(Future(), data, attributes, timeout).result(deadline - time.monotonic())
        except concurrent.futures.TimeoutError:
            raise timed_out("publishing", timeout) from None

    def warn(self, error: BaseException | None) -> None:
        if time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + WARNING_INTERVAL_S
            log.warning("sending to %r has failed: %s", self.inner.topic, error)

    def _submit(
        self, future: Future[Receipt], data: Payload, attributes: EventOptions, timeout: float | None
    ) -> Future[Receipt]:
        future.set_running_or_notify_cancel()
        event = PendingEvent(build(data, attributes), future)
        event.cost += FUTURE_OVERHEAD_BYTES

        inner = self.inner
        if isinstance(future, _SendFuture):
            event.on_failure = inner._count_failure
        if self._posted_bytes - self._enqueued_bytes + inner._buffered_bytes() >= inner._buffer_bytes:
            self.thread.run(lambda: inner._wait_for_capacity(timeout))
        if inner._refusal:
            raise copy.copy(inner._refusal)
        with self.lock:
            self._posted_bytes += event.cost
        self.thread.post(partial(self._enqueue, event))
        return future

    def _enqueue(self, event: PendingEvent) -> None:
        self.inner._enqueue(event)
        self._enqueued_bytes += event.cost


class Producer:
    """Publishes to one topic. Keeps the order of each key, and retries without creating duplicates.

    In a forked child, it continues as a new producer, unless it has a name.
    """

    def __init__(self, sender: Callable[[], Sender]) -> None:
        self._sender = sender

    def send(
        self, data: Payload, *, timeout: float | None = None, **attributes: Unpack[EventOptions]
    ) -> Future[Receipt]:
        """Buffers an event and returns the future of its receipt. Blocks only while the buffer is full.

        A failure is logged. If it is not read from the future, the next `flush` or `close` raises it. The future's
        callbacks run on the SDK's thread, and must not block. If the buffer is still full after `timeout` seconds,
        raises DEADLINE without buffering the event.
        """
        return self._sender().send(data, attributes, timeout)

    def publish(self, data: Payload, *, timeout: float | None = None, **attributes: Unpack[EventOptions]) -> Receipt:
        """Publishes an event and waits for its receipt. Raises DEADLINE after `timeout` seconds.

        If the wait times out or is interrupted, the event may still be stored.
        """
        return self._sender().publish(data, attributes, timeout)

    flush = blocking(_producer.Producer.flush)
    close = blocking(_producer.Producer.close)

    def __enter__(self) -> Self:
        self._thread.run(self._inner.__aenter__)
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        with _producer.keeping(error):
            self.close(_producer.close_timeout(error))

    @property
    def _thread(self) -> LoopThread:
        return self._sender().thread

    @property
    def _inner(self) -> _producer.Producer:
        return self._sender().inner
