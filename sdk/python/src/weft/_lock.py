"""A lock on a key that expires unless it is renewed."""

import asyncio
import random
import secrets
import time
from contextlib import suppress
from typing import Self

from ._arguments import check_seconds, check_timeout
from ._errors import ErrorCode, Retry, WeftError, invalid
from ._events import TOMBSTONE, EventOptions
from ._tasks import log, spawn, within
from .v1 import events_pb2
lazy from ._key_value import KeyValueStore

LOCK_ID_HEADER = "weft-lock-id"
RETRY_DELAY_S = 0.1
# How long a node holds the lookup of a locked key.
WAIT_MS = 1000
# The holder gives up before the key expires, in case its clock runs slower than the cluster's.
VALID_SHARE = 0.9


class Lock:
    """A held lock, created by `KeyValueStore.lock`. It is renewed until it is released or its client is closed.

    A holder that is paused or cut off can lose the lock at any moment, so pass `token` to the resources that it guards.

    Attributes:
        token: The fencing token. Each later holder of the key has a larger one.
    """

    def __init__(self, store: KeyValueStore, key: bytes, ttl: float, holder: str) -> None:
        check_seconds("ttl", ttl)
        if not ttl >= 1:
            raise invalid(f"ttl must be at least 1 second, not {ttl}")
        self.token = 0
        self._store = store
        self._key = key
        self._ttl = ttl
        self._holder = holder
        self._id = secrets.token_hex(16)
        # The offset of the last stored write, and when the last successful one was sent.
        self._offset = 0
        self._sent_at = 0.0
        self._has_ended = False
        self._ended = asyncio.Event()
        self._renewal: asyncio.Task[None] | None = None

    @property
    def is_held(self) -> bool:
        """Whether the lock is still valid by this process's clock. Once false, it stays false."""
        if self._remaining() <= 0:
            self._has_ended = True
        return not self._has_ended

    async def wait_lost(self) -> None:
        """Returns when the lock is lost or released."""
        await self._ended.wait()

    async def release(self, *, timeout: float | None = None) -> None:
        """Deletes the key, unless the lock is already lost or released. After an error, the key expires instead."""
        check_timeout(timeout)
        was_held = self.is_held
        self._end()
        if was_held:
            await within(timeout or self._store._client._connection.config.timeout, "releasing", self._delete())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        await self.release()

    async def _acquire(self, waits: bool, timeout: float | None) -> bool:
        check_timeout(timeout)
        if not await within(timeout, "acquiring the lock", self._contend(waits)):
            return False
        # Starting here ensures that a cancelled attempt is never renewed.
        self.token = self._offset
        self._renewal = spawn(self._renew())
        self._store._client._locks.add(self)
        return True

    async def _contend(self, waits: bool) -> bool:
        while True:
            try:
                if await self._try_write(WAIT_MS if waits else 0):
                    if self._remaining() > 0:
                        return True
                elif not waits:
                    return False
            except WeftError as error:
                if error.retry is Retry.NEVER:
                    raise
            await asyncio.sleep(RETRY_DELAY_S * random.uniform(0.5, 1.5))

    async def _try_write(self, wait_ms: int) -> bool:
        """Returns False if the key has another holder for `wait_ms`."""
        while True:
            current = await self._store._look_up(self._key, None, wait_ms)
            if not current.HasField("latest"):
                condition = events_pb2.Condition(absent=True)
            elif self._adopt(current):
                condition = events_pb2.Condition(offset=self._offset)
            else:
                return False
            try:
                await self._write(condition)
            except WeftError as error:
                if error.code is not ErrorCode.CONDITION_FAILED:
                    raise
            else:
                return True

    async def _write(self, condition: events_pb2.Condition) -> None:
        sent_at = time.monotonic()
        attributes: EventOptions = {"ttl": self._ttl, "headers": {LOCK_ID_HEADER: self._id}}
        self._offset = await self._store._write(self._key, self._holder, attributes, condition, None)
        # A late receipt must not revive a lock that has run out.
        if self._renewal is None or self.is_held:
            self._sent_at = sent_at

    def _adopt(self, current: events_pb2.GetKeyResponse) -> bool:
        """Returns whether this lock has written the key's value, possibly without receiving the receipt."""
        if current.latest.event.headers.get(LOCK_ID_HEADER) != self._id:
            return False
        self._offset = current.latest.offset
        return True

    async def _renew(self) -> None:
        try:
            while self.is_held and await asyncio.wait_for(self._renew_once(), self._remaining()):
                pass
        except TimeoutError:
            pass
        finally:
            self._has_ended = True
            self._ended.set()
        log.warning("lost the lock %r in %r", self._key, self._store.topic)

    async def _renew_once(self) -> bool:
        """Returns False if the key no longer belongs to this lock."""
        await asyncio.sleep(self._sent_at + self._ttl / 3 - time.monotonic())
        # On some Python versions, `wait_for` can drop the cancellation of `_end`.
        if not self.is_held:
            return False
        try:
            await self._write(events_pb2.Condition(offset=self._offset))
        except WeftError:
            with suppress(WeftError):
                if not self._adopt(await self._store._look_up(self._key)):
                    return False
            await asyncio.sleep(RETRY_DELAY_S)
        return True

    async def _delete(self) -> None:
        while True:
            try:
                condition = events_pb2.Condition(offset=self._offset)
                await self._store._write(self._key, b"", {"type": TOMBSTONE}, condition, None)
                return
            except WeftError as error:
                if error.code is not ErrorCode.CONDITION_FAILED:
                    raise
            # A renewal may have been in flight.
            if not self._adopt(await self._store._look_up(self._key)):
                return

    def _remaining(self) -> float:
        return self._sent_at + VALID_SHARE * self._ttl - time.monotonic()

    def _end(self) -> None:
        self._has_ended = True
        self._ended.set()
        if self._renewal:
            self._renewal.cancel()
