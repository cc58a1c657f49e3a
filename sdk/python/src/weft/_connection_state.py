"""The connection state that the application sees, and its callback."""

import asyncio
import inspect
from collections.abc import Callable
from typing import Literal

from ._errors import WeftError
from ._metrics import ClientMetrics
from ._tasks import log, spawn

# A callback that closes the client would otherwise wait for itself.
CALLBACK_WAIT_S = 1.0

ConnectionState = Literal["connected", "reconnecting", "closed"]
StateCallback = Callable[[ConnectionState, WeftError | None], object]


class StateReporter:
    """Reports each change from the first connection on, in order, without making the connection wait."""

    def __init__(self, callback: StateCallback | None, metrics: ClientMetrics | None) -> None:
        self.state: ConnectionState = "reconnecting"
        self.has_connected = False
        self._callback = callback
        self._metrics = metrics
        self._latest: asyncio.Task[None] | None = None

    def set(self, state: ConnectionState, error: WeftError | None = None) -> None:
        if self.state in (state, "closed"):
            return
        if self._metrics and state == "connected":
            self._metrics.on_connected(is_reconnection=self.has_connected)
        elif self._metrics and self.state == "connected":
            self._metrics.on_disconnected()
        self.state = state
        self.has_connected |= state == "connected"
        if self._callback and self.has_connected:
            self._latest = spawn(_deliver(self._latest, self._callback, state, error))

    async def wait_delivered(self) -> None:
        if self._latest:
            await asyncio.wait([self._latest], timeout=CALLBACK_WAIT_S)


async def _deliver(
    previous: asyncio.Task[None] | None, callback: StateCallback, state: ConnectionState, error: WeftError | None
) -> None:
    if previous and not previous.done():
        await asyncio.wait([previous])
    try:
        outcome = callback(state, error)
        if inspect.isawaitable(outcome):
            await outcome
    except Exception:
        log.exception("the on_state_change callback failed")
