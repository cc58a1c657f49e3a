"""The failed sends whose receipts the application has not read, which `flush` and `close` report."""

import asyncio
import copy
from collections.abc import Generator
from typing import Any

from ._errors import ErrorCode, WeftError
from ._receipts import Receipt


class FailureTally:
    """Counts the failures with one error code. Separate counters let the event loop count without a lock."""

    def __init__(self, error: WeftError) -> None:
        self.error = error
        self.failed = 0
        self.read = 0


class UnreadFailures:
    """The failures since the last report. It keeps one error per code, so its size is bounded.

    While it has any, it is a key of `pending`, so that its client can report them after the producer is dropped.
    """

    def __init__(self, pending: dict[UnreadFailures, None]) -> None:
        self._pending = pending
        self._tallies: dict[ErrorCode, FailureTally] = {}

    def add(self, error: WeftError) -> FailureTally:
        tally = self._tallies.get(error.code)
        if tally is None or tally.read == tally.failed:
            tally = self._tallies[error.code] = FailureTally(error)
        tally.failed += 1
        self._pending[self] = None
        return tally

    def take(self) -> WeftError | None:
        """Returns the error of an unread failure, and forgets all failures."""
        unread = [tally.error for tally in self._tallies.values() if tally.read < tally.failed]
        self._tallies.clear()
        self._pending.pop(self, None)
        return copy.copy(unread[0]) if unread else None


class SendFuture(asyncio.Future[Receipt]):
    """The future of `send`, which notices when the application reads its failure."""

    tally: FailureTally | None = None

    def result(self) -> Receipt:
        if self.tally:
            self._mark_read()
        return super().result()

    def exception(self) -> BaseException | None:
        if self.tally:
            self._mark_read()
        return super().exception()

    def __await__(self) -> Generator[Any, None, Receipt]:
        # A task that has to wait calls `result` when it wakes.
        if self.tally:
            self._mark_read()
        return super().__await__()

    def _mark_read(self) -> None:
        if self.tally and not self.cancelled():
            self.tally.read += 1
            self.tally = None
