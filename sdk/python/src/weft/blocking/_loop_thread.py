"""The thread that runs the event loop of all blocking clients of a process."""

import asyncio
import concurrent.futures
import functools
import os
import selectors
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Concatenate

from .._tasks import log
from . import _exit

SIGNAL_CHECK_INTERVAL_S = 1.0

# By process ID. Inherited entries stay, because collecting a parent's loop would change the poll set that it shares.
_threads: dict[int, LoopThread] = {}
_inherited_values: list[object] = []


def _wait[T](future: concurrent.futures.Future[T], timeout: float | None) -> None:
    """Wakes regularly: if another thread receives a signal, Python runs its handler only when the main thread wakes."""
    # A signal handler may close the client, so the loop must never need a lock that the interrupted thread holds.
    pending = threading.Lock()
    pending.acquire()
    future.add_done_callback(lambda _: pending.release())
    deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
    while (remaining := deadline - time.monotonic()) > 0:
        if pending.acquire(timeout=min(remaining, SIGNAL_CHECK_INTERVAL_S)):
            return


class LoopThread:
    """Under gevent, the thread is a greenlet. Its loop then waits cooperatively, like the rest of the program."""

    @classmethod
    def shared(cls) -> LoopThread:
        # A lock would be unsafe here: it can be inherited while held, or be created before gevent patches locks.
        process_id = os.getpid()
        _exit.prepare_for_multiprocessing()
        if process_id not in _threads:
            created = cls()
            if _threads.setdefault(process_id, created) is created:
                created._thread.start()
            else:
                created.loop.close()
        return _threads[process_id]

    def __init__(self) -> None:
        self._process_id = os.getpid()
        selector: Any = selectors.DefaultSelector()
        selector.select = functools.partial(self._select, selector.select)
        self.loop = asyncio.SelectorEventLoop(selector)
        self.loop.set_exception_handler(self._report)
        self._posted: deque[Callable[[], object]] = deque()
        self._is_wake_pending = False
        self._thread = threading.Thread(target=self.loop.run_forever, name="weft", daemon=True)

    def is_inherited(self) -> bool:
        """Returns whether this process is a fork of the one that has the thread."""
        return os.getpid() != self._process_id

    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def post(self, action: Callable[[], object]) -> None:
        """Runs a function on the loop without waiting. Many calls share one wake-up of the loop."""
        self.check_process()
        self._posted.append(action)
        if not self._is_wake_pending:
            self._is_wake_pending = True
            try:
                self.loop.call_soon_threadsafe(self._run_posted)
            except KeyboardInterrupt:
                self.loop.call_soon_threadsafe(self._run_posted)
                raise

    def run[T](self, operation: Callable[[], Awaitable[T]], timeout: float | None = None) -> T:
        """Awaits an operation on the loop, after everything posted so far. An interruption cancels it."""
        self.check_may_block()

        async def perform() -> T:
            self._run_posted()
            return await operation()

        future = asyncio.run_coroutine_threadsafe(perform(), self.loop)
        try:
            _wait(future, timeout)
            return future.result(0)
        except concurrent.futures.TimeoutError:
            raise TimeoutError("nothing was received before the timeout") from None
        finally:
            if not self.is_inherited():
                future.cancel()

    def call[T](self, function: Callable[[], T]) -> T:
        """Calls a function on the loop, and returns its result."""

        async def perform() -> T:
            return function()

        return self.run(perform)

    def check_may_block(self) -> None:
        self.check_process()
        if self.is_current():
            raise RuntimeError("a callback of a receipt's future must not make blocking calls; use another thread")

    def check_process(self) -> None:
        if self.is_inherited():
            raise RuntimeError("this object belongs to the parent process: create it after the fork")

    def _select[T](self, select: Callable[[float | None], T], timeout: float | None) -> T:
        # Greenlets share the thread's running loop. Django, for one, rejects database calls while it sees that.
        asyncio._set_running_loop(None)
        events = select(timeout)
        # Unlike a thread, a greenlet survives a fork. It must not use the parent's sockets, and `threading` has
        # forgotten it, so it cannot end cleanly either.
        if self.is_inherited():
            threading.Event().wait()
        asyncio._set_running_loop(self.loop)
        return events

    def _report(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # A forked child would otherwise report its parent's tasks as pending when it exits.
        if not self.is_inherited():
            loop.default_exception_handler(context)

    def _run_posted(self) -> None:
        self._is_wake_pending = False
        for _ in range(len(self._posted)):
            try:
                self._posted.popleft()()
            except Exception:
                log.exception("a background operation failed")


class ProcessLocal[T]:
    """An object of the event loop that a forked child replaces on first use.

    `replace` runs on the child's loop, and receives the inherited object.
    """

    def __init__(self, thread: LoopThread, value: T, replace: Callable[[LoopThread, T], T]) -> None:
        self._thread = thread
        # In a child that has not called `get`, this is the inherited object.
        self.latest = value
        self._replace = replace

    def get(self) -> T:
        if self._thread.is_inherited():
            thread = LoopThread.shared()
            if thread.is_current():
                self._adopt(thread)
            else:
                thread.call(lambda: self._adopt(thread))
        return self.latest

    def _adopt(self, thread: LoopThread) -> None:
        if self._thread is not thread:
            # Its finalizers must not act on the parent's behalf.
            _inherited_values.append(self.latest)
            self.latest = self._replace(thread, self.latest)
            self._thread = thread


def blocking[**P, T](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Turns a coroutine method into a method of a wrapper that has the attributes `_inner` and `_thread`."""

    @functools.wraps(method)
    def wrapper(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        thread: LoopThread = self._thread
        return thread.run(lambda: method(self._inner, *arguments, **options))

    return wrapper
