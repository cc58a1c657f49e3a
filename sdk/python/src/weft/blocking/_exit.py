"""Closes the open clients when their process ends, so that buffered events are not lost."""

import atexit
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

from .._tasks import log

# By process ID, the function that closes each open client.
_closers: dict[int, dict[Callable[[], None], None]] = {}
_prepared_for_multiprocessing: set[int] = set()


def close_at_exit(closer: Callable[[], None]) -> None:
    _closers.setdefault(os.getpid(), {})[closer] = None
    atexit.register(closer)
    # Celery's pool processes end with os._exit, which skips atexit.
    if celery_signals := sys.modules.get("celery.signals"):
        celery_signals.worker_process_shutdown.connect(_close_all)


def forget(closer: Callable[[], None]) -> None:
    _closers.get(os.getpid(), {}).pop(closer, None)
    atexit.unregister(closer)


def prepare_for_multiprocessing() -> None:
    """Covers the ends of a `multiprocessing` child, which skip atexit."""
    multiprocessing = sys.modules.get("multiprocessing")
    if not (multiprocessing and multiprocessing.parent_process()) or os.getpid() in _prepared_for_multiprocessing:
        return
    from multiprocessing.util import Finalize

    _prepared_for_multiprocessing.add(os.getpid())
    Finalize(None, _close_after_other_threads, exitpriority=0)
    # A parent terminates its daemon children when it exits or leaves `with Pool()`. Only the main thread can set a
    # handler.
    if multiprocessing.current_process().daemon and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with suppress(ValueError):
            signal.signal(signal.SIGTERM, _close_and_terminate)


def _close_all(**_: object) -> None:
    for closer in reversed(list(_closers.get(os.getpid(), ()))):
        try:
            closer()
        except Exception:
            log.exception("cannot close the client, so buffered events may be lost")


def _close_after_other_threads() -> None:
    """The child waits for its other threads only after its finalizers, and they may still publish."""
    others = [each for each in threading.enumerate() if not each.daemon and each is not threading.current_thread()]
    if not others:
        _close_all()
        return

    def join_and_close() -> None:
        for thread in others:
            thread.join()
        _close_all()

    threading.Thread(target=join_and_close, name="weft-exit").start()


def _close_and_terminate(number: int, frame: object) -> None:
    signal.signal(number, signal.SIG_DFL)
    try:
        _close_all()
    finally:
        os.kill(os.getpid(), number)
