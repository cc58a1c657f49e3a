"""The thread that runs the event loop of all blocking clients."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import os
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, ClassVar, Concatenate, ParamSpec, TypeVar

from .._tasks import log

T = TypeVar("T")
P = ParamSpec("P")


class LoopThread:
    """gRPC does not work well with several event loops, so a process has only one of these."""

    _shared: ClassVar[LoopThread | None] = None
    _shared_lock = threading.Lock()

    @classmethod
    def shared(cls) -> LoopThread:
        with cls._shared_lock:
            if cls._shared is None or cls._shared.is_inherited():
                cls._shared = cls()
            return cls._shared

    def __init__(self) -> None:
        self._process_id = os.getpid()
        self._loop = asyncio.new_event_loop()
        self._posted: deque[Callable[[], object]] = deque()
        self._is_wake_pending = False
        self._thread = threading.Thread(target=self._loop.run_forever, name="weft", daemon=True)
        self._thread.start()

    def is_inherited(self) -> bool:
        """Returns whether this process is a fork of the one that has the thread."""
        return os.getpid() != self._process_id

    def post(self, action: Callable[[], object]) -> None:
        """Runs a function on the loop without waiting. Many calls share one wake-up of the loop."""
        self._check_process()
        self._posted.append(action)
        if not self._is_wake_pending:
            self._is_wake_pending = True
            try:
                self._loop.call_soon_threadsafe(self._run_posted)
            except KeyboardInterrupt:
                self._loop.call_soon_threadsafe(self._run_posted)
                raise

    def run(self, operation: Callable[[], Awaitable[T]], timeout: float | None = None) -> T:
        """Awaits an operation on the loop, after everything posted so far. An interruption cancels it."""
        self.check_may_block()

        async def perform() -> T:
            self._run_posted()
            return await operation()

        future = asyncio.run_coroutine_threadsafe(perform(), self._loop)
        try:
            return future.result(timeout)
        except concurrent.futures.TimeoutError:
            raise TimeoutError("nothing was received before the timeout") from None
        finally:
            future.cancel()

    def call(self, function: Callable[[], T]) -> T:
        """Calls a function on the loop, and returns its result."""

        async def perform() -> T:
            return function()

        return self.run(perform)

    def check_may_block(self) -> None:
        self._check_process()
        if threading.current_thread() is self._thread:
            raise RuntimeError("a callback of a receipt's future must not make blocking calls; use another thread")

    def _run_posted(self) -> None:
        self._is_wake_pending = False
        for _ in range(len(self._posted)):
            try:
                self._posted.popleft()()
            except Exception:
                log.exception("a background operation failed")

    def _check_process(self) -> None:
        if self.is_inherited():
            raise RuntimeError("the client was created before this process was forked: connect after the fork")


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Any, P], T]:
    """Turns a coroutine method into a method of a wrapper that has the attributes `_inner` and `_thread`."""

    @functools.wraps(method)
    def wrapper(self: Any, /, *arguments: P.args, **options: P.kwargs) -> T:
        thread: LoopThread = self._thread
        return thread.run(lambda: method(self._inner, *arguments, **options))

    return wrapper
