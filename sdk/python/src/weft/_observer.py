"""Observers: subscribers without a group."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping
from typing import Literal, Self, TypedDict

from ._arguments import check_options, check_timeout, choose, in_range
from ._connection import Connection
from ._consumer import START_POSITIONS
from ._errors import ErrorCode, Retry, WeftError, closed, invalid
from ._events import StoredEvent
from ._node import Stream
from ._stream_monitor import STREAM_HEARTBEAT_MS
from ._tasks import backoff, log, spawn, wait_to_receive
from .v1 import events_pb2


class ObserverOptions(TypedDict, total=False):
    """Keyword arguments of `Client.observe`. Pass at most one of `start`, `offsets`, `last` and `since_ms`."""

    start: Literal["earliest", "now"]
    """Where to start. Defaults to "now"."""
    offsets: Mapping[int, int]
    """Reads only these partitions, from these offsets."""
    last: int
    """Starts with this many of the latest events of each partition."""
    since_ms: int
    """Starts with the events stored at or after this Unix time in milliseconds."""
    until_end: bool
    """Ends after the events that exist at the start, or at the latest failover."""
    filter: str
    """A filter such as `type = order.placed`."""


def _open_request(topic: str, namespace: str, options: ObserverOptions) -> events_pb2.SubscribeOpen:
    check_options(options, ObserverOptions)
    if len(options.keys() & {"start", "offsets", "last", "since_ms"}) > 1:
        raise invalid("pass only one of start, offsets, last and since_ms")
    request = events_pb2.SubscribeOpen(
        topic=topic,
        namespace=namespace,
        start=choose("start", options.get("start", "now"), START_POSITIONS),
        until_end=options.get("until_end", False),
        filter=options.get("filter", ""),
        plain=True,
        heartbeat_ms=STREAM_HEARTBEAT_MS,
    )
    if "offsets" in options:
        if not options["offsets"]:
            raise invalid("offsets is empty: list at least one partition, as in {0: 17}")
        request.start = events_pb2.START_AT_OFFSET
        request.offsets.update(options["offsets"])
        request.all_partitions = False
    elif "last" in options:
        request.start = events_pb2.START_AT_LAST
        request.offset = in_range("last", options["last"], 0, 2**63)
    elif "since_ms" in options:
        request.start = events_pb2.START_AT_TIME
        request.time_ms = options["since_ms"]
    return request


class Observer:
    """Reads a topic as fast as the application iterates, and resumes after a failover without gaps or repeats.

    The start position is fixed on entering `async with`, or else by the first read. Leaving an `async for` loop closes
    the observer, unless it is in an `async with` block.
    """

    def __init__(self, connection: Connection, topic: str, options: ObserverOptions) -> None:
        self._connection = connection
        self._request = _open_request(topic, connection.config.namespace, options)
        self._buffer: deque[StoredEvent] = deque()
        self._stream: Stream[events_pb2.SubscribeResponse] | None = None
        self._step: asyncio.Task[None] | None = None
        self._has_ended = False
        self._is_managed = False

    async def receive(self, timeout: float | None = None) -> StoredEvent:
        """Waits for the next event. Raises TimeoutError after `timeout` seconds. It is safe to cancel."""
        check_timeout(timeout)
        while not self._buffer:
            if not await wait_to_receive(timeout, self._fill()):
                raise closed("observer")
        return self._take()

    async def __aiter__(self) -> AsyncIterator[StoredEvent]:
        try:
            while self._buffer or await self._fill():
                yield self._take()
        finally:
            if not self._is_managed:
                self._end()

    async def close(self) -> None:
        """Stops reading, and ends any loop over the observer."""
        self._buffer.clear()
        self._end()

    async def __aenter__(self) -> Self:
        self._is_managed = True
        try:
            if self._stream is None and not await self._advance(self._connection.config.timeout):
                raise WeftError(ErrorCode.UNREACHABLE, "no node is reachable to observe the topic", Retry.SAME)
        except BaseException:
            self._end()
            raise
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        await self.close()

    def _take(self) -> StoredEvent:
        event = self._buffer.popleft()
        if self._connection.metrics:
            self._connection.metrics.on_consumed(event.topic)
        return event

    def _end(self) -> None:
        self._has_ended = True
        if self._step:
            self._step.cancel()
        if self._stream:
            self._stream.cancel()

    async def _fill(self) -> bool:
        """Waits until an event is buffered. Returns False at the end."""
        while not self._buffer and not self._has_ended:
            await self._advance(None)
        return bool(self._buffer)

    async def _advance(self, timeout: float | None) -> bool:
        """Opens the stream or reads a frame, in a task that survives a cancellation of the caller."""
        self._connection.check_loop()
        step = self._step = self._step or spawn(self._open_or_read())
        await asyncio.wait([step], timeout=timeout)
        if not step.done():
            return False
        if self._step is step:
            self._step = None
        if step.cancelled():
            self._end()
        else:
            step.result()
        return True

    async def _open_or_read(self) -> None:
        failures = 0
        while True:
            try:
                if self._stream is None:
                    await self._open()
                else:
                    self._apply(await self._stream.read())
                return
            except WeftError as error:
                if self._stream:
                    self._stream.cancel()
                    self._connection.report(self._stream.node, error)
                    self._stream = None
                if not self._connection.may_reopen(error, has_opened=self._request.topic_id != 0):
                    raise
                failures += 1
                if failures % 30 == 5:
                    log.warning("cannot observe %r, still trying: %s", self._request.topic, error)
                await asyncio.sleep(backoff(failures, error))

    async def _open(self) -> None:
        node = await self._connection.acquire_for_subscriber(has_opened=self._request.topic_id != 0)
        self._request.ignores_redirect = node.config.ignore_redirects
        self._stream = node.duplex("Events/Subscribe", events_pb2.SubscribeResponse)
        opened = (await self._stream.open(events_pb2.SubscribeRequest(open=self._request))).opened
        self._connection.log_warnings(opened.warnings)
        self._request.topic_id = opened.topic.id
        self._request.start = events_pb2.START_AT_OFFSET
        self._request.offset = 0
        self._request.time_ms = 0
        self._request.offsets.update(opened.offsets)
        if not self._request.HasField("all_partitions"):
            self._request.all_partitions = not self._request.until_end
        if opened.HasField("watch") and not self._request.watch.deletions_from:
            self._request.watch.CopyFrom(opened.watch)

    def _apply(self, response: events_pb2.SubscribeResponse) -> None:
        if response.end:
            self._has_ended = True
            if self._stream:
                self._stream.cancel()
        topic = self._request.topic
        events = [StoredEvent(each.event, topic, each.partition, each.offset) for each in response.events.events]
        self._request.offsets.update({event.partition: event.offset + 1 for event in events})
        self._buffer.extend(self._select(events))

    def _select(self, events: list[StoredEvent]) -> list[StoredEvent]:
        return events
