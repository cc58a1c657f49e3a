"""The blocking producer."""

from __future__ import annotations

import copy
import threading
import time
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING

from .. import _producer
from .._batches import PendingEvent
from .._events import EventOptions, Payload, build
from .._receipts import Receipt
from .._tasks import log
from ._loop_thread import LoopThread, blocking

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

# A concurrent.futures.Future, with its lock and condition, is much larger than an asyncio future.
FUTURE_OVERHEAD_BYTES = 1536
WARNING_INTERVAL_S = 10.0


class _LoggedFuture(Future[Receipt]):
    """Logs its failure, because, unlike an asyncio future, it would be silent if the caller discards it."""

    def __init__(self, producer: Producer) -> None:
        super().__init__()
        self._producer = producer

    def set_exception(self, exception: BaseException | None) -> None:
        self._producer._warn(exception)
        super().set_exception(exception)


class Producer:
    """Publishes to one topic. Keeps the order of each key, and retries without creating duplicates."""

    def __init__(self, thread: LoopThread, inner: _producer.Producer) -> None:
        self._thread = thread
        self._inner = inner
        self._lock = threading.Lock()
        # The size of the events on their way to the event loop.
        self._posted_bytes = 0
        self._next_warning_at = 0.0

    def send(self, data: Payload, **attributes: Unpack[EventOptions]) -> Future[Receipt]:
        """Buffers an event and returns the future of its receipt. Blocks only while the buffer is full.

        A failure is logged, and reported through the future. Its callbacks run on the SDK's thread, and must not block.
        """
        return self._submit(_LoggedFuture(self), data, attributes)

    def publish(self, data: Payload, **attributes: Unpack[EventOptions]) -> Receipt:
        """Publishes an event and waits for its receipt. If the wait is interrupted, the event may still be stored."""
        self._thread.check_may_block()
        return self._submit(Future(), data, attributes).result()

    flush = blocking(_producer.Producer.flush)
    close = blocking(_producer.Producer.close)

    def __enter__(self) -> Self:
        self._thread.run(self._inner.__aenter__)
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.close(_producer.close_timeout(error))

    def _submit(self, future: Future[Receipt], data: Payload, attributes: EventOptions) -> Future[Receipt]:
        future.set_running_or_notify_cancel()
        event = PendingEvent(build(data, attributes), future)
        event.cost += FUTURE_OVERHEAD_BYTES

        inner = self._inner
        if self._posted_bytes + inner._buffered_bytes() >= inner._buffer_bytes:
            self._thread.run(inner._wait_for_capacity)
        if inner._refusal:
            raise copy.copy(inner._refusal)
        with self._lock:
            self._posted_bytes += event.cost
        self._thread.post(partial(self._enqueue, event))
        return future

    def _warn(self, error: BaseException | None) -> None:
        if time.monotonic() >= self._next_warning_at:
            self._next_warning_at = time.monotonic() + WARNING_INTERVAL_S
            log.warning("sending to %r has failed: %s", self._inner.topic, error)

    def _enqueue(self, event: PendingEvent) -> None:
        self._inner._enqueue(event)
        with self._lock:
            self._posted_bytes -= event.cost
