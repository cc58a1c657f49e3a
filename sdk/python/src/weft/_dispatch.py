"""The queue of deliveries that wait for the application, and the tasks that run handlers."""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from types import AsyncGeneratorType, CoroutineType, GeneratorType

from . import _tracing
from ._delivery import Delivery
from ._tasks import Signal, log

YIELD_INTERVAL_S = 0.002

Handler = Callable[[Delivery], object]


def check_handler(handler: object) -> None:
    if not callable(handler) or inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise TypeError(f"the handler must be a function that does not yield, not {handler!r}")


class DeliveryQueue:
    """Merges the deliveries of all topics. The prefetch windows bound its size."""

    def __init__(self) -> None:
        self.is_stopped = False
        self._waiting: deque[Delivery] = deque()
        # The blocking API calls `take` from the application's threads.
        self._lock = threading.Lock()
        self._available = Signal()
        self._yielded_at = 0.0
        # The keys of cancelled handlers that still run, and the deliveries that wait for them.
        self._busy_keys: Counter[tuple[str, bytes]] = Counter()
        self._blocked: list[Delivery] = []

    def add(self, deliveries: list[Delivery]) -> None:
        with self._lock:
            self._waiting.extend(deliveries)
        self._available.notify(len(deliveries))

    def stop(self) -> None:
        with self._lock:
            self.is_stopped = True
            self._waiting.clear()
        self._available.notify()

    def take(self) -> Delivery | None:
        with self._lock:
            while self._waiting and not self.is_stopped:
                delivery = self._waiting.popleft()
                if self._busy_keys and (delivery.topic, delivery.key) in self._busy_keys:
                    self._blocked.append(delivery)
                elif not delivery.stale:
                    delivery._is_started = True
                    return delivery
        return None

    async def wait(self) -> None:
        while not self._waiting and not self.is_stopped:
            await self._available.wait()
            self._yielded_at = time.monotonic()

    async def next(self) -> Delivery | None:
        """Returns the next delivery, or None once the queue is stopped."""
        # An application that never awaits must not hold up acks and extensions.
        if time.monotonic() - self._yielded_at > YIELD_INTERVAL_S:
            await asyncio.sleep(0)
            self._yielded_at = time.monotonic()
        while (delivery := self.take()) is None and not self.is_stopped:
            await self.wait()
        return delivery

    def on_stale(self, deliveries: list[Delivery]) -> None:
        with self._lock:
            self._waiting = deque(delivery for delivery in self._waiting if not delivery.stale)
        self._blocked = [delivery for delivery in self._blocked if not delivery.stale]
        for delivery in deliveries:
            if delivery._worker:
                delivery._worker.cancel()
                if delivery.key:
                    self._busy_keys[delivery.topic, delivery.key] += 1

    def on_cancelled_handler_end(self, delivery: Delivery) -> None:
        self._busy_keys -= Counter([(delivery.topic, delivery.key)])
        with self._lock:
            self._waiting.extendleft(reversed(self._blocked))
        self._available.notify(len(self._blocked))
        self._blocked = []


class WorkerPool:
    """Runs a handler in a fixed number of tasks, which is much cheaper than a task per event."""

    def __init__(self, queue: DeliveryQueue, handler: Handler, concurrency: int) -> None:
        self.workers: set[asyncio.Task[None]] = set()
        self._queue = queue
        self._handler = handler
        for _ in range(concurrency):
            self._start_worker()

    def _start_worker(self) -> None:
        worker = asyncio.create_task(self._work())
        self.workers.add(worker)
        worker.add_done_callback(self.workers.discard)

    async def _work(self) -> None:
        worker = asyncio.current_task()
        while delivery := await self._queue.next():
            delivery._worker = worker
            try:
                if _tracing.uses_opentelemetry() or "traceparent" in delivery.proto.headers:
                    with delivery.trace():
                        result = await self._call(delivery)
                else:
                    result = await self._call(delivery)
                delivery.ack(result if isinstance(result, (bytes, str)) else b"")
            except asyncio.CancelledError:
                delivery.nack(reason="the handler was cancelled")
                break
            except Exception as error:
                if not delivery.stale:
                    position = f"{delivery.topic}/{delivery.partition}/{delivery.offset}"
                    log.warning("the handler failed on %s, attempt %d", position, delivery.attempt, exc_info=True)
                delivery.nack(reason=str(error) or type(error).__name__)
            finally:
                delivery._worker = None
                if delivery.stale:
                    self._queue.on_cancelled_handler_end(delivery)
            if delivery.stale:
                break

        # A task stays marked as cancelled, which would confuse the timeouts of later handlers.
        if not self._queue.is_stopped:
            self._start_worker()

    async def _call(self, delivery: Delivery) -> object:
        outcome = self._handler(delivery)
        result = await outcome if inspect.isawaitable(outcome) else outcome
        # Its code has not run, so an ack would lose the event.
        if result is not None and isinstance(result, (CoroutineType, GeneratorType, AsyncGeneratorType)):
            raise TypeError(f"the handler returned {result!r} without running it")
        return result
