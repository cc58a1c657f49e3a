"""The queue of deliveries that wait for the application."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import Counter, deque
from collections.abc import Callable

from ._delivery import Delivery
from ._tasks import NOTHING_RECEIVED, Signal

YIELD_INTERVAL_S = 0.002
CATCH_UP_INTERVAL_S = 0.05
# An extension passes from its timer through two tasks to the socket, one step in each turn of the event loop.
CATCH_UP_TURNS = 6


class DeliveryQueue:
    """Merges the deliveries of all topics. The prefetch windows bound its size."""

    def __init__(self, on_taken: Callable[[Delivery], None] | None = None) -> None:
        self.is_stopped = False
        self.is_paused = False
        # Set while the consumer is leaving its group or has left it, so that no delivery is valid.
        self.is_suspended = False
        # When the application last took or settled a delivery.
        self.progress_at = 0.0
        self._on_taken = on_taken
        self._waiting: deque[Delivery] = deque()
        # The blocking API calls `take` and `pause` from the application's threads.
        self._lock = threading.Lock()
        self._available = Signal()
        self._yielded_at = 0.0
        self._caught_up_at = 0.0
        self._is_catching_up = False
        self._caught_up = Signal()
        # The keys of stale deliveries whose handlers still run, and the deliveries that wait for them.
        self._busy_keys: Counter[tuple[str, bytes]] = Counter()
        self._blocked: list[Delivery] = []

    def add(self, deliveries: list[Delivery]) -> None:
        if self.is_stopped or self.is_suspended:
            return
        with self._lock:
            self._waiting.extend(deliveries)
        self._available.notify(len(deliveries))

    def stop(self) -> None:
        self.is_stopped = True
        self._clear()
        self._available.notify()

    def pause(self) -> None:
        with self._lock:
            self.is_paused = True

    def wake(self) -> None:
        self._available.notify()

    def suspend(self) -> None:
        self.is_suspended = True
        self._clear()

    def take(self, now: float) -> Delivery | None:
        with self._lock:
            while self._waiting and not (self.is_stopped or self.is_paused):
                delivery = self._waiting.popleft()
                if self._busy_keys and (delivery.topic, delivery.key) in self._busy_keys:
                    self._blocked.append(delivery)
                elif not delivery.stale:
                    delivery._started_at = self.progress_at = now
                    if self._on_taken:
                        self._on_taken(delivery)
                    return delivery
        return None

    async def wait(self) -> None:
        while (not self._waiting or self.is_paused) and not self.is_stopped:
            await self._available.wait()

    async def next(self, timeout: float | None = None) -> Delivery | None:
        """Returns the next delivery, or None once the queue is stopped. Raises TimeoutError after `timeout` seconds.

        The caller's own task takes the delivery, so a cancellation cannot lose it.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while True:
            now = time.monotonic()
            if now - self._yielded_at > YIELD_INTERVAL_S:
                now = await self.yield_to_loop()
            if (delivery := self.take(now)) or self.is_stopped:
                return delivery
            if deadline is None:
                await self.wait()
            elif now < deadline:
                await self._available.wait(deadline - now)
            else:
                raise TimeoutError(NOTHING_RECEIVED)

    async def next_batch(self, max_events: int, max_wait: float) -> list[Delivery]:
        """Returns the next batch once it is full or due, or an empty list once the queue is stopped."""
        while not self.is_stopped:
            await self.wait()
            now = await self.yield_to_loop()
            if not self._waiting:
                continue
            due_at = self._waiting[0]._received_at + max_wait
            if len(self._waiting) < max_events and now < due_at:
                await self._available.wait(due_at - now)
                continue
            batch: list[Delivery] = []
            while len(batch) < max_events and (delivery := self.take(now)):
                batch.append(delivery)
            if batch:
                self._available.notify(1)
                return batch
        return []

    def on_stale(self, deliveries: list[Delivery]) -> None:
        with self._lock:
            self._waiting = deque(delivery for delivery in self._waiting if not delivery.stale)
        self._blocked = [delivery for delivery in self._blocked if not delivery.stale]
        running = [delivery for delivery in deliveries if delivery._handler_call]
        self._busy_keys.update((delivery.topic, delivery.key) for delivery in running if delivery.key)
        for worker, batch in dict(each._handler_call for each in running if each._handler_call).items():
            if all(delivery.stale or delivery._is_settled for delivery in batch):
                worker.cancel()

    def on_stale_handler_end(self, deliveries: list[Delivery]) -> None:
        self._busy_keys -= Counter((delivery.topic, delivery.key) for delivery in deliveries)
        with self._lock:
            self._waiting.extendleft(reversed(self._blocked))
        self._available.notify(len(self._blocked))
        self._blocked = []

    def _clear(self) -> None:
        with self._lock:
            self._waiting.clear()
        self._blocked = []

    async def yield_to_loop(self) -> float:
        """Lets acks and extensions pass, even if the application never awaits. Returns the time."""
        try:
            await asyncio.sleep(0)
            # Another task may have blocked the loop while this one waited, so each checks again.
            while time.monotonic() - self._caught_up_at > CATCH_UP_INTERVAL_S:
                await (self._caught_up.wait() if self._is_catching_up else self._catch_up())
        except asyncio.CancelledError:
            # Pass on a notification that this task can no longer use.
            self._available.notify(1)
            raise
        self._yielded_at = time.monotonic()
        return self._yielded_at

    async def _catch_up(self) -> None:
        self._is_catching_up = True
        try:
            for _ in range(CATCH_UP_TURNS):
                await asyncio.sleep(0)
            self._caught_up_at = time.monotonic()
        finally:
            self._is_catching_up = False
            self._caught_up.notify()
