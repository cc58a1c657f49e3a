"""The queue of deliveries that wait for the application."""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable, Hashable
from itertools import chain, islice

from ._delivery import Delivery
from ._prefetch import Prefetch
from ._tasks import NOTHING_RECEIVED, Signal

# How long a delivery waits for the application before it returns to the group.
WAIT_MAX_S = 1.0
YIELD_INTERVAL_S = 0.002
CATCH_UP_INTERVAL_S = 0.05
# An extension passes from its timer through two tasks to the socket, one step in each turn of the event loop.
CATCH_UP_TURNS = 6


def _release_at(delivery: Delivery) -> float:
    return delivery._received_at + WAIT_MAX_S


def _ordering_key(delivery: Delivery) -> Hashable:
    """An event without a key is ordered only with respect to its own redeliveries."""
    return delivery.topic, delivery.key or (delivery.partition, delivery.offset)


def _position(delivery: Delivery) -> tuple[str, int, int]:
    return delivery.topic, delivery.partition, delivery.offset


class DeliveryQueue:
    """Merges the deliveries of all topics. The prefetch windows bound its size."""

    def __init__(self, prefetch: Prefetch | None = None, on_taken: Callable[[Delivery], None] | None = None) -> None:
        self.prefetch = prefetch or Prefetch(256)
        # Wakes the subscriptions when they may have something to send.
        self.changed = Signal()
        self.is_stopped = False
        self.is_paused = False
        # Set while the consumer is leaving its group or has left it, so that no delivery is valid.
        self.is_suspended = False
        self.running_count = 0
        # The number of handlers, or 0 if the application takes deliveries in a loop.
        self._handlers = 0
        self._batch_size = 1
        # Whether the last request for a delivery got none, even if it has timed out since.
        self._is_starved = False
        # When a loop got its last delivery, until it asks for the next one.
        self._taken_at: float | None = None
        self._on_taken = on_taken
        self._waiting: deque[Delivery] = deque()
        # The blocking API takes deliveries and pauses on the application's threads.
        self._lock = threading.Lock()
        self._available = Signal()
        self._yielded_at = 0.0
        self._caught_up_at = 0.0
        self._is_catching_up = False
        self._caught_up = Signal()
        # The stale deliveries whose handlers still run, by key, and the deliveries that wait for them.
        self._busy_keys: dict[Hashable, list[Delivery]] = {}
        self._blocked: list[Delivery] = []

    def attach_handlers(self, count: int, batch_size: int) -> None:
        self._handlers = count
        self._batch_size = batch_size
        self.changed.notify()

    def on_handler_end(self, count: int, seconds: float) -> None:
        self.running_count -= 1
        self.prefetch.on_finished(count, seconds, self._handlers)
        self.changed.notify()

    def is_asking(self) -> bool:
        """Returns whether a loop has asked for a delivery that it has not got yet."""
        return self._is_starved or self._available.has_waiters()

    def free(self, has_started_delivery: Callable[[], bool]) -> int:
        """Returns how many deliveries the application can start now."""
        if self._handlers:
            return (self._handlers - self.running_count) * self._batch_size
        return int(self.is_asking() or not has_started_delivery())

    def waiting_count(self) -> int:
        return len(self._waiting)

    def blocked_count(self) -> int:
        return len(self._blocked)

    def remove(self, matches: Callable[[Delivery], bool]) -> list[Delivery]:
        """Removes and returns waiting deliveries, which the application can then no longer take."""
        return self._remove(matches, 0)

    def remove_overdue(self, now: float) -> list[Delivery]:
        """Removes and returns the deliveries that have waited too long."""
        release_at = self.release_at()
        if release_at is None or now < release_at:
            return []
        return self._remove(lambda delivery: _release_at(delivery) <= now, self._reserved_count())

    def release_at(self) -> float | None:
        """Returns when the next delivery is overdue."""
        reserved = self._reserved_count()
        with self._lock:
            # Without priorities, the first is the oldest.
            oldest = islice(self._waiting, reserved, None if self.prefetch.ranks else reserved + 1)
            return min(map(_release_at, chain(self._blocked, oldest)), default=None)

    def _reserved_count(self) -> int:
        """Returns how many deliveries idle handlers are about to take, or are collecting for their batches."""
        return max(self._handlers - self.running_count, 0) * self._batch_size

    def _remove(self, matches: Callable[[Delivery], bool], skipped: int) -> list[Delivery]:
        with self._lock:
            candidates = chain(self._blocked, islice(self._waiting, skipped, None))
            removed = list(filter(matches, candidates))
            if removed:
                gone = set(map(id, removed))
                self._waiting = deque(delivery for delivery in self._waiting if id(delivery) not in gone)
                self._blocked = [delivery for delivery in self._blocked if id(delivery) not in gone]
        return removed

    def add(self, deliveries: list[Delivery]) -> None:
        self.changed.notify()
        if self.is_stopped or self.is_suspended:
            return
        with self._lock:
            self._waiting.extend(deliveries)
            if deliveries and (ranks := self.prefetch.ranks):
                self.prefetch.on_arrived(deliveries[0].topic)
                self._waiting = deque(sorted(self._waiting, key=lambda delivery: ranks[delivery.topic]))
        self._available.notify(len(deliveries))

    def stop(self) -> None:
        self.is_stopped = True
        self._clear()
        self.wake()

    def pause(self) -> None:
        with self._lock:
            self.is_paused = True

    def wake(self) -> None:
        self._available.notify()
        self.changed.notify()

    def suspend(self) -> None:
        self.is_suspended = True
        self._clear()

    def take(self, now: float) -> Delivery | None:
        with self._lock:
            return self._take(now)

    def take_successor(self, finished: Delivery, now: float) -> Delivery | None:
        """Replaces the delivery of a handler's call with the next one, unless either needs the event loop."""
        with self._lock:
            call = finished._handler_call
            if not (call and self._waiting) or finished.stale or finished._is_traced() or self._waiting[0]._is_traced():
                return None
            if self._busy_keys or not (successor := self._take(now)):
                return None
            call[1][0] = successor
            successor._handler_call = call
            finished._handler_call = None
            return successor

    def _take(self, now: float) -> Delivery | None:
        if self._taken_at is not None:
            self.prefetch.on_finished(1, now - self._taken_at, 1)
            self._taken_at = None
        while self._waiting and not (self.is_stopped or self.is_paused):
            delivery = self._waiting.popleft()
            if self._busy_keys and self._is_blocked(delivery):
                self._blocked.append(delivery)
            elif not delivery.stale:
                delivery._started_at = now
                self._is_starved = False
                if not self._handlers:
                    self._taken_at = now
                if self.prefetch.preferred:
                    self.prefetch.on_started(delivery.topic)
                if self._on_taken:
                    self._on_taken(delivery)
                return delivery
        self._is_starved = True
        return None

    def _is_blocked(self, delivery: Delivery) -> bool:
        """A cancelled handler blocks its key, and once it is hung, only its own event."""
        running = self._busy_keys.get(_ordering_key(delivery), ())
        return any(not stale._is_hung or _position(stale) == _position(delivery) for stale in running)

    async def wait(self) -> None:
        self.changed.notify()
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
            self.changed.notify()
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
        # This takes the lock, so no thread can replace these deliveries in its call afterwards.
        self.remove(lambda delivery: delivery.stale)
        self.changed.notify()
        running = [delivery for delivery in deliveries if delivery._handler_call]
        for delivery in running:
            delivery._failed_at = time.monotonic()
            self._busy_keys.setdefault(_ordering_key(delivery), []).append(delivery)
        for worker, batch in dict(each._handler_call for each in running if each._handler_call).items():
            if all(delivery.stale or delivery._is_settled for delivery in batch):
                worker.cancel()

    def on_stale_handler_end(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            key = _ordering_key(delivery)
            if others := [stale for stale in self._busy_keys.pop(key, ()) if stale is not delivery]:
                self._busy_keys[key] = others
        self._requeue_blocked()

    def on_hung(self, batch: list[Delivery]) -> None:
        for delivery in batch:
            delivery._is_hung = True
        self._requeue_blocked()

    def remove_hung_redeliveries(self, now: float, timeout: float) -> list[Delivery]:
        """Removes and returns the redeliveries to nack: one per `timeout` for each event of a hung handler."""
        due = {
            _position(stale): stale
            for stale in chain.from_iterable(self._busy_keys.values())
            if stale._is_hung and now - stale._failed_at >= timeout
        }
        if not due:
            return []
        redeliveries = self.remove(lambda delivery: _position(delivery) in due)
        for delivery in redeliveries:
            due[_position(delivery)]._failed_at = now
        return redeliveries

    def _requeue_blocked(self) -> None:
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
