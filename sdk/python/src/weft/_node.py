"""The gRPC channel to one node, and its calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Generic, TypeVar
from weakref import WeakSet

import grpc
from google.protobuf.message import Message

from ._config import Config
from ._errors import WeftError, unreachable
from ._tasks import spawn
from ._token import Metadata

T = TypeVar("T")
Response = TypeVar("Response", bound=Message)


class Node:
    """A channel to one node. Closing it fails all of its calls with UNREACHABLE."""

    def __init__(self, address: str, config: Config) -> None:
        self.address = address
        self.config = config
        self.is_closed = False
        self.on_close: list[Callable[[], object]] = []
        # gRPC cancels a call that the application has dropped, unless something else refers to it.
        self._calls: WeakSet[grpc.aio.Call] = WeakSet()

        # Without the scheme, a host named "unix" would be taken for one.
        self.target = f"dns:///{address}"
        options = config.channel_options(address)
        if config.credentials:
            self.channel = grpc.aio.secure_channel(self.target, config.credentials, options)
        else:
            self.channel = grpc.aio.insecure_channel(self.target, options)

    def track(self, call: grpc.aio.Call) -> None:
        """Cancels the call when the node is closed."""
        self._calls.add(call)

    async def unary(self, method: str, request: Message, response: type[Response], timeout: float) -> Response:
        self._check_open()
        invoke: Any = self.channel.unary_unary(f"/weft.v1.{method}", None, response.FromString)
        metadata = self.config.tokens.metadata()
        call = invoke(request.SerializeToString(), timeout=timeout, metadata=metadata)
        self.track(call)
        result: Response = await self.wait(call, metadata)
        return result

    def watch(self, method: str, request: Message, response: type[Response]) -> Stream[Response]:
        """Starts a server-streaming call."""
        self._check_open()
        invoke: Any = self.channel.unary_stream(f"/weft.v1.{method}", None, response.FromString)
        metadata = self.config.tokens.metadata()
        return Stream(self, invoke(request.SerializeToString(), metadata=metadata), metadata)

    def duplex(self, method: str, response: type[Response]) -> Stream[Response]:
        """Starts a bidirectional call."""
        self._check_open()
        invoke: Any = self.channel.stream_stream(f"/weft.v1.{method}", None, response.FromString)
        metadata = self.config.tokens.metadata()
        return Stream(self, invoke(metadata=metadata), metadata)

    async def wait(self, operation: Awaitable[T], sent: Metadata, timeout: float | None = None) -> T:
        """Awaits an operation of a call that has the metadata `sent`, and converts its failure to a WeftError."""
        try:
            return await self.isolate(operation, timeout)
        except grpc.RpcError as error:
            raise self.config.tokens.classify(WeftError.from_rpc_error(error), sent) from None

    async def isolate(self, operation: Awaitable[T], timeout: float | None = None) -> T:
        """Awaits an operation of a call in a task of its own.

        gRPC raises CancelledError for a call on a closed channel, which must not look like a cancellation of the
        calling task.
        """
        task = asyncio.ensure_future(operation)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        try:
            await asyncio.wait([task], timeout=timeout)
            if not task.done():
                raise unreachable(f"no response from {self.address} within {timeout:g} s")
        finally:
            if not task.done():
                task.cancel()
        if task.cancelled():
            raise unreachable(f"the connection to {self.address} was lost")
        return task.result()

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        for call in list(self._calls):
            call.cancel()
        for callback in self.on_close:
            callback()
        self.closing = spawn(self.channel.close(None))

    def _check_open(self) -> None:
        if self.is_closed:
            raise unreachable(f"the connection to {self.address} was lost")


class Stream(Generic[Response]):
    """A streaming call. Only reads report its failure."""

    def __init__(self, node: Node, call: Any, metadata: Metadata) -> None:
        self.node = node
        self._metadata = metadata
        self._call = call
        node.track(call)

    async def read(self, timeout: float | None = None) -> Response:
        """Returns the next response. Raises UNREACHABLE if the stream ends without an error."""
        response: Response = await self.node.wait(self._call.read(), self._metadata, timeout)
        if not isinstance(response, Message):
            raise unreachable(f"{self.node.address} ended the stream")
        return response

    async def write(self, frame: bytes | None) -> bool:
        """Sends a frame, or half-closes the stream with None. Returns False if the stream has ended."""
        try:
            await self.node.wait(
                self._call.done_writing() if frame is None else self._call.write(frame), self._metadata
            )
        except (WeftError, asyncio.InvalidStateError, grpc.aio.BaseError):
            return False
        return True

    async def open(self, request: Message) -> Response:
        """Sends the first frame, and returns the first response."""
        await self.write(request.SerializeToString())
        return await self.read(self.node.config.timeout)

    def is_token_replaced(self) -> bool:
        return self.node.config.tokens.is_replaced(self._metadata)

    def cancel(self) -> None:
        self._call.cancel()
