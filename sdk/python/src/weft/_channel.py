"""A `grpc.aio.Channel` that sends each call to the client's current node."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any

import grpc

from . import _tracing
from ._config import Config
from ._connection import Connection
from ._errors import ErrorCode, WeftError
from ._node import Node
from ._tasks import spawn

if TYPE_CHECKING:
    from typing_extensions import Self

MetadataPairs = tuple[tuple[str, Any], ...]


def call_metadata(config: Config, metadata: Iterable[tuple[str, Any]] | None) -> MetadataPairs:
    """Adds the token, the namespace and the trace context, unless the caller has set them."""
    given = tuple(metadata or ())
    names = {name for name, _ in given}
    defaults = list(config.tokens.metadata())
    if config.namespace:
        defaults.append(("weft-namespace", config.namespace))
    if "traceparent" not in names:
        trace = _tracing.current_headers() or {}
        defaults += [(name, value) for name, value in trace.items() if value.isascii() and value.isprintable()]
    return given + tuple(pair for pair in defaults if pair[0] not in names)


def to_rpc_error(error: WeftError) -> grpc.aio.AioRpcError:
    statuses = {
        ErrorCode.UNAUTHENTICATED: grpc.StatusCode.UNAUTHENTICATED,
        ErrorCode.PERMISSION_DENIED: grpc.StatusCode.PERMISSION_DENIED,
    }
    status = statuses.get(error.code, grpc.StatusCode.UNAVAILABLE)
    trailers = grpc.aio.Metadata(("weft-code", error.code.name), ("weft-retry", error.retry.name))
    return grpc.aio.AioRpcError(status, grpc.aio.Metadata(), trailers, error.message, None)


class FailoverChannel(grpc.aio.Channel):
    """Calls wait for a connected node. They are never retried: a call whose node fails ends with UNAVAILABLE."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def unary_unary(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self._connection, lambda channel: channel.unary_unary(method, *arguments, **options))

    def unary_stream(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self._connection, lambda channel: channel.unary_stream(method, *arguments, **options))

    def stream_unary(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self._connection, lambda channel: channel.stream_unary(method, *arguments, **options))

    def stream_stream(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self._connection, lambda channel: channel.stream_stream(method, *arguments, **options))

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY if self._connection.node else grpc.ChannelConnectivity.CONNECTING

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        while self.get_state() == last_observed_state:
            await asyncio.sleep(0.05)

    async def channel_ready(self) -> None:
        await self._connection.acquire()

    async def close(self, grace: float | None = None) -> None:
        """Does nothing: the client owns the connection."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, error: object, traceback: object) -> None:
        await self.close()


class _Call:
    """A `grpc.aio.Call` of any kind that starts once a node is connected."""

    def __init__(
        self,
        connection: Connection,
        select_method: Callable[[Any], Any],
        *request: Any,
        timeout: float | None = None,
        metadata: Iterable[tuple[str, Any]] | None = None,
        **options: Any,
    ) -> None:
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._call: Any = None
        self._is_cancelled = False
        pairs = call_metadata(connection.config, metadata)

        async def start() -> Node:
            node = await connection.acquire(connection.config.timeout if timeout is None else timeout)
            self._call = select_method(node.channel)(*request, timeout=self.time_remaining(), metadata=pairs, **options)
            node.track(self._call)
            return node

        self._starting = spawn(start())

    async def _perform(self, operation: Callable[[Any], Any]) -> Any:
        try:
            node = await self._starting
            return await node.isolate(operation(self._call))
        except WeftError as error:
            if self._is_cancelled:
                raise asyncio.CancelledError from None
            raise to_rpc_error(error) from None
        except asyncio.CancelledError:
            self.cancel()
            raise

    async def _status(self, name: str) -> Any:
        try:
            value = await self._perform(lambda call: getattr(call, name)())
        except grpc.aio.AioRpcError as error:
            return getattr(error, name)()
        is_lost = value is grpc.StatusCode.CANCELLED and self._starting.result().is_closed and not self._is_cancelled
        return grpc.StatusCode.UNAVAILABLE if is_lost else value

    def __await__(self) -> Generator[Any, None, Any]:
        return self._perform(lambda call: call).__await__()

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (response := await self.read()) is not grpc.aio.EOF:
            yield response

    async def read(self) -> Any:
        return await self._perform(lambda call: call.read())

    async def write(self, request: Any) -> None:
        await self._perform(lambda call: call.write(request))

    async def done_writing(self) -> None:
        await self._perform(lambda call: call.done_writing())

    async def wait_for_connection(self) -> None:
        await self._perform(lambda call: call.wait_for_connection())

    async def initial_metadata(self) -> Any:
        return await self._status("initial_metadata")

    async def trailing_metadata(self) -> Any:
        return await self._status("trailing_metadata")

    async def code(self) -> Any:
        return await self._status("code")

    async def details(self) -> Any:
        return await self._status("details")

    def cancel(self) -> bool:
        if self.done():
            return False
        self._is_cancelled = True
        return bool((self._call or self._starting).cancel())

    def cancelled(self) -> bool:
        return self._is_cancelled

    def done(self) -> bool:
        return bool((self._call or self._starting).done())

    def time_remaining(self) -> float | None:
        return None if self._deadline is None else max(self._deadline - time.monotonic(), 0.0)

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        if self.done():
            callback(self)
        elif self._call:
            self._call.add_done_callback(lambda _: callback(self))
        else:
            self._starting.add_done_callback(lambda _: self.add_done_callback(callback))
