"""Heartbeats and keep-alive frames of long-lived streams. Behind a proxy, each can reach another node."""

import asyncio

from ._errors import unreachable
from ._tasks import spawn
from ._transport.call import Call
from .v1 import events_pb2, ownership_pb2

STREAM_HEARTBEAT_MS = 1000
TICK_S = 0.5
KEEP_ALIVE_TICKS = 4
LIVE_TICKS = 4
SILENT_TICKS_MAX = 10

# By method: the node's heartbeat, and a request without effect, unless the client sends only one request.
_IDLE_FRAMES: dict[str, tuple[bytes, bytes | None]] = {
    "Events/Subscribe": (
        events_pb2.SubscribeResponse(heartbeat=True).SerializeToString(),
        events_pb2.SubscribeRequest(extend=events_pb2.ExtendFrame()).SerializeToString(),
    ),
    "Events/PublishStream": (
        events_pb2.PublishStreamResponse().SerializeToString(),
        events_pb2.PublishStreamRequest(batches=events_pb2.PublishBatches()).SerializeToString(),
    ),
    "Ownership/WatchSlots": (ownership_pb2.SlotsUpdate(heartbeat=True).SerializeToString(), None),
}


class StreamMonitor:
    """Keeps the streams of one connection from looking idle, and ends those that have gone silent."""

    def __init__(self) -> None:
        # The streams for which a replaced connection stays open.
        self.consumers: set[Call] = set()
        self._keep_alives: dict[Call, bytes | None] = {}
        self._task: asyncio.Task[None] | None = None

    def add(self, method: str, call: Call) -> None:
        """Monitors a call until it ends, if its method has heartbeats."""
        if method in _IDLE_FRAMES:
            call.heartbeat, self._keep_alives[call] = _IDLE_FRAMES[method]
            if self._task is None or self._task.done():
                self._task = spawn(self._run())

    def has_live_consumer(self) -> bool:
        return any(not call.has_ended and (call.silent_ticks or 0) < LIVE_TICKS for call in self.consumers)

    def close(self) -> None:
        if self._task:
            self._task.cancel()

    async def _run(self) -> None:
        # Counting ticks, not elapsed time, keeps a blocked event loop from being taken for a silent node.
        ticks = 0
        while self._keep_alives:
            await asyncio.sleep(TICK_S)
            ticks += 1
            self.tick(sends_keep_alives=ticks % KEEP_ALIVE_TICKS == 0)

    def tick(self, sends_keep_alives: bool) -> None:
        for call, keep_alive in list(self._keep_alives.items()):
            if call.has_ended:
                del self._keep_alives[call]
                self.consumers.discard(call)
                continue
            if keep_alive and sends_keep_alives and not call.unsent:
                call.send(keep_alive)
            # Opening has its own timeout, and flow control stops the heartbeats of a stream that is not read.
            if call.silent_ticks is not None and not call.has_unread_messages:
                call.silent_ticks += 1
                if call.silent_ticks >= SILENT_TICKS_MAX:
                    call.end(unreachable("the node has stopped responding"))
