"""Delays the default action of SIGTERM until the consumers have finished their jobs."""

from __future__ import annotations

import _thread
import asyncio
import concurrent.futures
import os
import signal
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

POLL_INTERVAL_S = 0.05

Step = Callable[[], Coroutine[Any, Any, None]]


class Worker(NamedTuple):
    """A consumer that is running, and the steps that stop it."""

    loop: asyncio.AbstractEventLoop
    finish_jobs: Step
    close_client: Step


# The process ID of each worker, because a forked child inherits both this and the signal handler.
_workers: dict[object, tuple[int, Worker]] = {}
_terminating: set[int] = set()


@contextmanager
def finishing_jobs(worker: Worker) -> Iterator[None]:
    """Handles SIGTERM for the duration of the block, unless the application does. Only the main thread can set a handler."""
    key = object()
    _workers[key] = (os.getpid(), worker)
    if os.getpid() not in _terminating:
        _replace_handler(signal.SIG_DFL, _on_signal)
    try:
        yield
    finally:
        del _workers[key]
        if not _workers:
            _replace_handler(_on_signal, signal.SIG_DFL)


async def wait_if_terminating() -> None:
    """Keeps the code after a stopped worker from running, as the signal would have. Process 1 survives the signal."""
    while os.getpid() in _terminating:
        await asyncio.sleep(POLL_INTERVAL_S)


def _replace_handler(expected: object, handler: Callable[[int, object], None] | signal.Handlers) -> None:
    if signal.getsignal(signal.SIGTERM) is expected:
        with suppress(ValueError):
            signal.signal(signal.SIGTERM, handler)


def _on_signal(number: int, frame: object) -> None:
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
