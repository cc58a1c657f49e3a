"""Delays the default action of SIGTERM until the consumers have finished their jobs."""

import _thread
import asyncio
import concurrent.futures
import os
import signal
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from ._tasks import log

POLL_INTERVAL_S = 0.05

Step = Callable[[], Coroutine[Any, Any, None]]


class DefaultTimeout(float):
    """A close timeout that the application has not chosen. After SIGTERM, it does not apply to running jobs."""


class Worker(NamedTuple):
    """A consumer that is running, and the steps that stop it."""

    loop: asyncio.AbstractEventLoop
    finish_jobs: Step
    close_client: Step


# The process ID of each worker, because a forked child inherits both this and the signal handler.
_workers: dict[object, tuple[int, Worker]] = {}
_terminating: set[int] = set()
_signalled: set[int] = set()
_warned: set[int] = set()


class _SignalObserver:
    """Notes a SIGTERM, and passes it to the application's handler."""

    def __init__(self, handler: Callable[[int, Any], object]) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: object) -> None:
        _signalled.add(os.getpid())
        self.handler(number, frame)


def is_received() -> bool:
    return os.getpid() in _signalled


def install_handler() -> None:
    """Handles SIGTERM, or observes it if the application handles it. Only the main thread can set a handler."""
    handler = signal.getsignal(signal.SIGTERM)
    if os.getpid() in _terminating or handler is _on_signal or isinstance(handler, _SignalObserver):
        return
    if callable(handler):
        _set_handler(_SignalObserver(handler))
    elif handler is signal.SIG_DFL:
        _set_handler(_on_signal)


def remove_unused_handler() -> None:
    if any(process_id == os.getpid() for process_id, _ in list(_workers.values())):
        return
    handler = signal.getsignal(signal.SIGTERM)
    if isinstance(handler, _SignalObserver):
        _set_handler(handler.handler)
    elif handler is _on_signal:
        _set_handler(signal.SIG_DFL)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=remove_unused_handler)


@contextmanager
def finishing_jobs(worker: Worker) -> Iterator[None]:
    """Lets the worker finish its jobs if SIGTERM arrives during the block."""
    key = object()
    _workers[key] = (os.getpid(), worker)
    install_handler()
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL and os.getpid() not in _signalled | _warned:
        _warned.add(os.getpid())
        log.warning(
            "SIGTERM will interrupt running jobs, because Python lets only the main thread handle it: call consume() "
            "of weft.blocking on the main thread, or close the client in a signal handler of your own"
        )
    try:
        yield
    finally:
        del _workers[key]
        remove_unused_handler()


async def wait_if_terminating() -> None:
    """Keeps the code after a stopped worker from running, as the signal would have. Process 1 survives the signal."""
    while os.getpid() in _terminating:
        await asyncio.sleep(POLL_INTERVAL_S)


def _set_handler(handler: Callable[[int, Any], object] | signal.Handlers) -> None:
    with suppress(ValueError):
        signal.signal(signal.SIGTERM, handler)


def _on_signal(number: int, frame: object) -> None:
    _signalled.add(os.getpid())
    # An application's later handler may call the previous one. That application decides when to exit.
    if signal.getsignal(signal.SIGTERM) is not _on_signal:
        return
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    workers = [worker for process_id, worker in list(_workers.values()) if process_id == os.getpid()]
    if not workers:
        os.kill(os.getpid(), signal.SIGTERM)
        return
    _terminating.add(os.getpid())
    # `Thread.start` takes locks that the interrupted code may hold.
    _thread.start_new_thread(_terminate, (workers,))


def _terminate(workers: list[Worker]) -> None:
    try:
        _run_all([(worker.loop, worker.finish_jobs) for worker in workers])
        _run_all([(worker.loop, worker.close_client) for worker in workers])
    finally:
        os.kill(os.getpid(), signal.SIGTERM)
        _terminating.discard(os.getpid())


def _run_all(steps: list[tuple[asyncio.AbstractEventLoop, Step]]) -> None:
    running = [(loop, asyncio.run_coroutine_threadsafe(step(), loop)) for loop, step in steps if loop.is_running()]
    for loop, future in running:
        while loop.is_running() and not future.done():
            concurrent.futures.wait([future], POLL_INTERVAL_S)
