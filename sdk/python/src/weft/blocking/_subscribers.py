"""Blocking consumers and observers."""

import asyncio
import contextvars
import inspect
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

from .. import _consumer, _delivery, _observer, _sigterm
from .._arguments import check_timeout, to_millis
from .._dispatch import BatchLimits, check_handler
from .._errors import closed
from .._events import StoredEvent
from .._outputs import Output, check_outputs
from .._producer import CLOSE_TIMEOUT_S, close_timeout
from .._tasks import run_in_thread, spawn, within
from ._loop_thread import LoopThread

STALE_POLL_INTERVAL_S = 0.02
# How long a handler's thread takes deliveries by itself. Under gevent, the event loop does not run meanwhile.
TURN_S = 0.01


def _remaining(deadline: float | None) -> float | None:
    return None if deadline is None else max(deadline - time.monotonic(), 0.0)


class Delivery(StoredEvent):
    """An event for a consumer to process. Its ack deadline is extended until it is settled.

    Only the first of `ack`, `nack`, `postpone` and `park` has an effect, and none has if the delivery is stale.
    """

    __slots__ = ("_inner", "_is_answered", "_is_untouched", "_thread")

    def __init__(self, thread: LoopThread, inner: _delivery.Delivery) -> None:
        super().__init__(inner.proto, inner.topic, inner.partition, inner.offset)
        self._thread = thread
        self._inner = inner
        # Whether the handler has neither settled the delivery nor seen it stale, so that returning means success.
        self._is_untouched = True
        # `_inner` learns of a settlement later, on the event loop.
        self._is_answered = False

    @property
    def attempt(self) -> int:
        """The delivery count, starting at 1."""
        return self._inner.attempt

    @property
    def stale(self) -> bool:
        """Whether the delivery has become invalid. A thread cannot be cancelled, so long handlers should check this."""
        is_stale = self._inner.stale
        if is_stale:
            self._is_untouched = False
        return is_stale

    def wait_stale(self, timeout: float) -> bool:
        """Sleeps for `timeout` seconds, or until the delivery is stale. Returns `stale`."""
        deadline = time.monotonic() + timeout
        while not self.stale and (remaining := _remaining(deadline)):
            time.sleep(min(remaining, STALE_POLL_INTERVAL_S))
        return self.stale

    def ack(
        self,
        result: bytes | str = b"",
        *,
        publish: Output | Iterable[Output] = (),
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Acks the event. `result`, at most 4 KiB, goes to publishers that wait with `ack="handled"`.

        The events in `publish` are published exactly once if this ack takes effect. See `weft.Delivery.ack`.

        With `wait`, blocks until the ack is committed, and raises WeftError if it is not or after `timeout` seconds.
        Raises INVALID_ARGUMENT if the delivery is already settled, and outputs or a result would be dropped.
        """
        self._is_untouched = False
        outputs = check_outputs(publish) if publish else []
        encoded = _delivery.check_result(result)
        if (outputs or encoded) and (self._is_answered or self._inner._is_answered):
            raise _delivery.already_settled()
        self._is_answered = True
        action = partial(self._inner.ack, encoded, publish=outputs)
        if wait:
            check_timeout(timeout)
            self._thread.run(lambda: within(timeout, "the ack", action()))
        else:
            self._thread.post(action)

    def nack(self, delay: float = 0, reason: str = "") -> None:
        """Has the event delivered again after `delay` seconds, at most 49 days; 0 selects the group's backoff."""
        to_millis("delay", delay)
        self._is_untouched = False
        self._is_answered = True
        self._thread.post(partial(self._inner.nack, delay, reason))

    def postpone(self, delay: float) -> None:
        """Has the event delivered again after `delay` seconds, at most 49 days, without using an attempt."""
        to_millis("delay", delay)
        self._is_untouched = False
        self._is_answered = True
        self._thread.post(partial(self._inner.postpone, delay))

    def park(self, reason: str = "") -> None:
        """Moves the event to the group's dead-letter topic."""
        self._is_untouched = False
        self._is_answered = True
        self._thread.post(partial(self._inner.park, reason))

    def _on_replied(self) -> None:
        self._inner._on_replied()


Handler = Callable[[Delivery], object]
BatchHandler = Callable[[list[Delivery]], object]
_TakeSuccessor = Callable[[_delivery.Delivery], _delivery.Delivery | None]


@dataclass(slots=True)
class _Job:
    context: contextvars.Context
    argument: Delivery | list[Delivery]
    outcome: asyncio.Future[object]

    def deliveries(self) -> list[Delivery]:
        return self.argument if isinstance(self.argument, list) else [self.argument]


class _HandlerThreads:
    """A pool of daemon threads, so that a stuck handler does not keep the process from exiting."""

    def __init__(
        self, thread: LoopThread, handler: Callable[[Any], object], size: int, take_successor: _TakeSuccessor
    ) -> None:
        self._thread = thread
        self._handler = handler
        self._take_successor = take_successor
        # gevent replaces this class, possibly after this module has been imported.
        self._jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()
        self._running_count = 0
        self.threads: set[threading.Thread] = set()
        for _ in range(size):
            self._add_thread().start()

    async def handle(self, work: _delivery.Delivery | list[_delivery.Delivery]) -> object:
        wrap = partial(Delivery, self._thread)
        argument = list(map(wrap, work)) if isinstance(work, list) else wrap(work)
        outcome: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        job = _Job(contextvars.copy_context(), argument, outcome)
        self._jobs.put(job)
        self._running_count += 1
        if self._running_count > len(self.threads):
            # A hung handler has kept its thread.
            spawn(run_in_thread(self._add_thread().start))
        try:
            return await asyncio.shield(outcome)
        except asyncio.CancelledError:
            # The thread still runs, so its key stays blocked.
            with suppress(Exception):
                if await outcome is None:
                    _keep_late_acks(job.deliveries())
            raise
        finally:
            self._running_count -= 1

    def stop(self) -> None:
        for _ in range(len(self.threads)):
            self._jobs.put(None)

    def _add_thread(self) -> threading.Thread:
        thread = threading.Thread(target=self._work, name="weft-handler", daemon=True)
        self.threads.add(thread)
        return thread

    def _work(self) -> None:
        while job := self._jobs.get():
            try:
                self._thread.post(partial(_complete, job.outcome, self._take_turn(job), None))
            except BaseException as error:  # noqa: BLE001
                # Futures reject StopIteration, and SystemExit would stop the event loop.
                if isinstance(error, StopIteration) or not isinstance(error, Exception):
                    error = RuntimeError(f"the handler raised {type(error).__name__}({_delivery.text_of(error)})")
                self._thread.post(partial(_complete, job.outcome, None, error))

    def _take_turn(self, job: _Job) -> object:
        """Runs a job. After a short one, takes the next directly, because a turn of the event loop would cost more."""
        ends_at = time.monotonic() + TURN_S
        while True:
            for delivery in job.deliveries():
                delivery._inner._thread_id = threading.get_ident()
            result = job.context.copy().run(self._handler, job.argument)
            if result is not None or isinstance(job.argument, list) or time.monotonic() >= ends_at:
                return result
            if (successor := self._take_successor(job.argument._inner)) is None:
                return None
            job.argument = Delivery(self._thread, successor)


def _keep_late_acks(finished: list[Delivery]) -> None:
    for delivery in finished:
        if delivery._is_untouched:
            delivery._inner._state.late_acks.on_ack(delivery._inner, None, time.monotonic())


def _complete(outcome: asyncio.Future[object], result: object, error: BaseException | None) -> None:
    if outcome.done():
        return
    if error is None:
        outcome.set_result(result)
    else:
        outcome.set_exception(error)


class Consumer:
    """A member of a consumer group. It joins when it is first used, and reconnects after transient failures.

    Iterate over it and settle each delivery, or pass a handler to `run`. Leaving a `for` loop closes the consumer,
    unless it is in a `with` block. Errors such as UNKNOWN_TOPIC end it, and are raised.
    """

    def __init__(self, thread: LoopThread, inner: _consumer.Consumer) -> None:
        self._thread = thread
        self._inner = inner
        self._pool: _HandlerThreads | None = None

    @property
    def paused(self) -> bool:
        """Whether `pause` is in effect."""
        return self._inner.paused

    def run(self, handler: Handler) -> None:
        """Calls `handler(delivery)` for each event, on `concurrency` threads, until `close` or Ctrl-C.

        Returning acks the event; returned bytes or text become the result for publishers that wait with
        `ack="handled"`, and the reply to a request that the handler has not replied to. Raising nacks the event.

        Unless the application handles SIGTERM, that signal ends the process only after the running handlers finish.
        For that, create or run the consumer on the main thread.
        """
        self._run(handler, None)

    def run_batch(self, handler: BatchHandler, max_events: int = 100, max_wait: float = 0.1) -> None:
        """Like `run`, but passes lists of up to `max_events` deliveries. See `weft.Consumer.run_batch`."""
        self._run(handler, BatchLimits.checked(max_events, max_wait))

    def pause(self) -> None:
        """Stops passing deliveries to the application. See `weft.Consumer.pause`."""
        self._inner._queue.pause()
        self._thread.post(self._inner._apply_pause)

    def resume(self) -> None:
        """Ends a pause."""
        self._inner._queue.is_paused = False
        self._thread.post(self._inner._apply_pause)

    def receive(self, timeout: float | None = None) -> Delivery:
        """Waits for the next delivery. Raises TimeoutError after `timeout` seconds."""
        delivery = self._next(None if timeout is None else time.monotonic() + timeout)
        if delivery is None:
            raise closed("consumer")
        return delivery

    def __iter__(self) -> Iterator[Delivery]:
        try:
            with self._inner._finishing_jobs(self._thread.loop):
                while delivery := self._next(None):
                    yield delivery
                self._thread.run(_sigterm.wait_if_terminating)
        finally:
            # The garbage collector can run this on any thread, so it must not block.
            if not (self._inner._is_managed or self._thread.is_inherited()):
                self._thread.post(partial(self._inner._begin_close, CLOSE_TIMEOUT_S))

    def close(self, timeout: float = CLOSE_TIMEOUT_S) -> None:
        """Leaves the group: returns prefetched events, gives handlers `timeout` seconds, and flushes the acks.

        In a handler of this consumer, it returns immediately, and `run` returns when the consumer has left. In a
        forked child, it does nothing.
        """
        if self._thread.is_inherited():
            return
        if self._pool and threading.current_thread() in self._pool.threads:
            # This thread could otherwise take another delivery first.
            self._inner._queue.is_stopped = True
            self._thread.post(partial(self._inner._begin_close, timeout))
        else:
            self._thread.run(lambda: self._inner.close(timeout))

    def __enter__(self) -> Self:
        self._thread.run(self._inner.__aenter__)
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self._inner._note_failure(error)
        self.close(close_timeout(error))

    def _run(self, handler: Callable[[Any], object], batches: BatchLimits | None) -> None:
        check_handler(handler)
        if inspect.iscoroutinefunction(handler):
            raise TypeError("the handler must not be an `async def` function; for those, use weft.connect")
        pool = _HandlerThreads(self._thread, handler, self._inner._concurrency, self._take_successor)
        self._pool = self._pool or pool
        try:
            # The loop's thread cannot set a signal handler.
            with self._inner._finishing_jobs(self._thread.loop):
                self._thread.run(lambda: self._inner._run(pool.handle, batches))
        except (KeyboardInterrupt, SystemExit) as error:
            self.close(close_timeout(error))
            raise
        finally:
            pool.stop()

    def _take_successor(self, finished: _delivery.Delivery) -> _delivery.Delivery | None:
        assert self._inner._pool
        now = time.monotonic()
        if successor := self._inner._queue.take_successor(finished, now):
            self._thread.post(partial(self._inner._pool.on_succeeded, finished, now))
        return successor

    def _next(self, deadline: float | None) -> Delivery | None:
        self._thread.check_process()
        deliveries = self._inner._queue
        while (delivery := deliveries.take(time.monotonic())) is None:
            if deliveries.is_stopped:
                self._inner._raise_failure()
                return None
            self._thread.post(self._inner._start)
            self._thread.post(deliveries.changed.notify)
            self._thread.run(deliveries.wait, _remaining(deadline))
        return Delivery(self._thread, delivery)


class Observer:
    """Reads a topic as fast as the application iterates, and resumes after a failover without gaps or repeats.

    The start position is fixed on entering `with`, or else by the first read. Leaving a `for` loop closes the observer,
    unless it is in a `with` block.
    """

    def __init__(self, thread: LoopThread, inner: _observer.Observer) -> None:
        self._thread = thread
        self._inner = inner

    def receive(self, timeout: float | None = None) -> StoredEvent:
        """Waits for the next event. Raises TimeoutError after `timeout` seconds."""
        event = self._next(None if timeout is None else time.monotonic() + timeout)
        if event is None:
            raise closed("observer")
        return event

    def __iter__(self) -> Iterator[StoredEvent]:
        try:
            while event := self._next(None):
                yield event
        finally:
            if not (self._inner._is_managed or self._thread.is_inherited()):
                self._thread.post(self._inner._end)

    def close(self) -> None:
        """Stops reading, and ends any loop over the observer. In a forked child, does nothing."""
        if not self._thread.is_inherited():
            self._thread.run(self._inner.close)

    def __enter__(self) -> Self:
        self._thread.run(self._inner.__aenter__)
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.close()

    def _next(self, deadline: float | None) -> StoredEvent | None:
        while True:
            with suppress(IndexError):
                return self._inner._take()
            if not self._thread.run(self._inner._fill, _remaining(deadline)):
                return None
