"""Background tasks, waiting and backoff."""

import _thread
import asyncio
import concurrent.futures
import contextvars
import logging
import random
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from ._errors import Retry, WeftError, timed_out

NOTHING_RECEIVED = "nothing was received before the timeout"

log = logging.getLogger("weft")

# The event loop keeps only weak references to tasks.
_running: set[asyncio.Task[Any]] = set()


def spawn[T](coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a background task that does not inherit the caller's context variables."""
    task = asyncio.Task(coroutine, context=contextvars.Context())
    _running.add(task)
    task.add_done_callback(_finished)
    return task


def _finished(task: asyncio.Task[Any]) -> None:
    _running.discard(task)
    error = None if task.cancelled() else task.exception()
    if isinstance(error, Exception) and not isinstance(error, WeftError):
        log.error("a background task failed", exc_info=error)


async def run_in_thread[T](function: Callable[[], T]) -> T:
    """Calls a function that may block.

    The loop's executor is not used: the application can saturate it, and it is shut down before `atexit` handlers run.
    """
    outcome: concurrent.futures.Future[T] = concurrent.futures.Future()
    outcome.set_running_or_notify_cancel()

    def perform() -> None:
        try:
            outcome.set_result(function())
        except Exception as error:  # noqa: BLE001
            outcome.set_exception(error)

    try:
        # Under gevent, `Thread.start` would switch to other greenlets in the middle of the event loop.
        _thread.start_new_thread(perform, ())
    except RuntimeError:
        # Python starts no threads while it is exiting.
        perform()
    return await asyncio.wrap_future(outcome)


async def within[T](
    timeout: float | None,
    name: str,
    operation: Awaitable[T],
    *,
    retry: Retry = Retry.IF_IDEMPOTENT,
    started_at: float | None = None,
) -> T:
    """Awaits an operation. After `timeout` seconds, cancels it and raises DEADLINE."""
    if timeout is None:
        return await operation
    try:
        return await asyncio.wait_for(operation, timeout - (time.monotonic() - started_at if started_at else 0))
    except TimeoutError:
        raise timed_out(name, timeout, retry) from None


async def wait_to_receive[T](timeout: float | None, operation: Awaitable[T]) -> T:
    """Like `within`, but raises the built-in TimeoutError, since an idle topic is not a failure.

    A cancellation discards the operation's result, so the operation must not consume an event.
    """
    try:
        return await (operation if timeout is None else asyncio.wait_for(operation, timeout))
    except TimeoutError:
        raise TimeoutError(NOTHING_RECEIVED) from None


def backoff(failures: int, error: WeftError | None = None) -> float:
    """Returns the seconds to wait after consecutive failures: 50 ms, doubling to 1 s, with jitter."""
    delay = min(0.025 * (1 << min(failures, 6)), 1.0) * random.uniform(0.5, 1.0)
    return max(delay, error.retry_after or 0.0) if error else delay


class Signal:
    """Wakes the tasks that wait for a change of state. They must check the state again."""

    def __init__(self) -> None:
        self._waiters: dict[asyncio.Future[None], None] = {}

    def has_waiters(self) -> bool:
        return bool(self._waiters)

    def notify(self, count: int | None = None) -> None:
        """Wakes `count` waiters, or all of them."""
        if self._waiters:
            for waiter in list(self._waiters)[:count]:
                del self._waiters[waiter]
                resolve(waiter)

    async def wait(self, timeout: float | None = None) -> None:
        """Returns after the next notification, or after `timeout` seconds."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiters[waiter] = None
        timer = None if timeout is None else loop.call_later(timeout, resolve, waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            # Pass on a notification that this task can no longer use.
            if waiter not in self._waiters:
                self.notify(1)
            raise
        finally:
            self._waiters.pop(waiter, None)
            if timer:
                timer.cancel()


def resolve(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
