"""The streams of a consumer on one topic."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from ._connection import Connection
from ._consumer_state import ConsumerState
from ._delivery import Delivery
from ._errors import ErrorCode, Retry, WeftError
from ._node import Node, Stream
from ._tasks import Signal, backoff, log, spawn
from .v1 import events_pb2

SubscribeStream = Stream[events_pb2.SubscribeResponse]


class Subscription:
    """Keeps a stream open across failovers, and extends the deadlines of its deliveries."""

    def __init__(
        self,
        connection: Connection,
        request: events_pb2.SubscribeOpen,
        hold_max: float,
        on_deliveries: Callable[[list[Delivery]], None],
        on_stale: Callable[[list[Delivery]], None],
    ) -> None:
        self._connection = connection
        self._request = request
        self._hold_max = hold_max
        self._on_deliveries = on_deliveries
        self._sendable = Signal()
        self._settings_changed = Signal()
        self._group_id = 0
        self._last_node: Node | None = None
        self._ack_deadline = 30.0
        self._is_streaming = False
        self._is_leaving = False
        self._failures = 0
        self.state = ConsumerState(request.topic, self._sendable.notify, on_stale)
        self.opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.last_error: WeftError | None = None
        self.task = spawn(self._run())

    def leave(self) -> None:
        """Ends `task` once the acks are confirmed."""
        self._is_leaving = True
        self._sendable.notify()
        if not self._is_streaming and not self.state.has_unconfirmed_acks():
            self.task.cancel()

    async def _run(self) -> None:
        try:
            while True:
                try:
                    await self._use_stream()
                except WeftError as error:
                    self.state.on_stream_lost()
                    self.last_error = error
                    if self._is_leaving and not self.state.has_unconfirmed_acks():
                        return
                    if error.retry is Retry.NEVER:
                        raise
                    self._failures += 1
                    if self._failures % 30 == 5:
                        log.warning("cannot consume from %r, still trying: %s", self._request.topic, error)
                    await asyncio.sleep(backoff(self._failures, error))
        finally:
            message = "the consumer ended before the ack was confirmed"
            self.state.fail_acks(WeftError(ErrorCode.OUTCOME_UNKNOWN, message, Retry.IF_IDEMPOTENT))

    async def _use_stream(self) -> None:
        """Consumes from one stream. Always ends with an error."""
        node = await self._connection.acquire()
        if node is self._last_node:
            await self._check_group_exists(node)
        stream = node.duplex("Events/Subscribe", events_pb2.SubscribeResponse)
        helpers = []
        try:
            opened = (await stream.open(events_pb2.SubscribeRequest(open=self._request))).opened
            if self._group_id not in (0, opened.group.id):
                raise self._group_deleted()
            self._group_id = opened.group.id
            self._last_node = node
            self._request.topic_id = opened.topic.id
            self._ack_deadline = opened.ack_deadline_ms / 1000
            self._is_streaming = True
            if not self.opened.done():
                self.opened.set_result(None)
            helpers = [spawn(self._write_frames(stream)), spawn(self._extend_deadlines())]
            while True:
                self._apply(await stream.read())
        except WeftError as error:
            self._connection.report(node, error)
            raise
        finally:
            self._is_streaming = False
            stream.cancel()
            for helper in helpers:
                helper.cancel()

    async def _check_group_exists(self, node: Node) -> None:
        # If a write races with the end of a stream, grpc.aio replaces the node's status with INTERNAL. Subscribing
        # again after a hidden UNKNOWN_GROUP would create the group again.
        topic = self._request.topic
        namespace = self._request.namespace
        timeout = node.config.timeout
        try:
            listing = events_pb2.ListGroupsRequest(topic=topic, namespace=namespace)
            listed = await node.unary("Topics/ListGroups", listing, events_pb2.ListGroupsResponse, timeout)
            if any(group.id == self._group_id for group in listed.groups):
                return
            lookup = events_pb2.DescribeTopicRequest(name=topic, namespace=namespace)
            described = await node.unary("Topics/DescribeTopic", lookup, events_pb2.TopicDescription, timeout)
        except WeftError:
            # The subscription reports any error that concerns it, as it does for a recreated topic.
            return
        if described.topic.id == self._request.topic_id:
            raise self._group_deleted()

    def _group_deleted(self) -> WeftError:
        return WeftError(ErrorCode.UNKNOWN_GROUP, f"the group {self._request.group!r} was deleted")

    def _apply(self, response: events_pb2.SubscribeResponse) -> None:
        self._failures = 0
        kind = response.WhichOneof("frame")
        if kind == "deliveries":
            self._on_deliveries(self.state.on_deliveries(response.deliveries, time.monotonic()))
        elif kind == "ack":
            self.state.on_ack_answer(response.ack)
        elif kind == "epoch":
            self.state.on_generation(response.epoch.partition, (response.epoch.epoch, 0))
        elif kind == "settings" and response.settings.group.ack_deadline_ms:
            self._ack_deadline = response.settings.group.ack_deadline_ms / 1000
            self._settings_changed.notify()

    async def _write_frames(self, stream: SubscribeStream) -> None:
        while True:
            frames = self.state.take_frames()
            for frame in frames:
                if not await stream.write(frame.SerializeToString()):
                    return
            if frames:
                continue
            if self._is_leaving:
                await stream.write(None)
                return
            await self._sendable.wait()

    async def _extend_deadlines(self) -> None:
        while True:
            await self._settings_changed.wait(self._ack_deadline / 3)
            self.state.extend(time.monotonic() - self._hold_max)
