"""A blocking view of a lock."""

from contextlib import suppress
from typing import Self

from .. import _lock
from ._loop_thread import LoopThread


class Lock:
    """A held lock, created by `KeyValueStore.lock`. See `weft.Lock`. A forked child does not hold it."""

    def __init__(self, thread: LoopThread, inner: _lock.Lock) -> None:
        self._thread = thread
        self._inner = inner

    @property
    def token(self) -> int:
        """The fencing token. Each later holder of the key has a larger one."""
        return self._inner.token

    @property
    def is_held(self) -> bool:
        """Whether the lock is still valid by this process's clock. Once false, it stays false."""
        return not self._thread.is_inherited() and self._inner.is_held

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock is lost or released, for at most `timeout` seconds. Returns whether it is."""
        if self.is_held:
            with suppress(TimeoutError):
                self._thread.run(self._inner.wait_lost, timeout)
        return not self.is_held

    def release(self, *, timeout: float | None = None) -> None:
        """Deletes the key, unless the lock is already lost or released. After an error, the key expires instead."""
        if not self._thread.is_inherited():
            self._thread.run(lambda: self._inner.release(timeout=timeout))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.release()
