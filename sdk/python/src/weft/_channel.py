"""A `grpc.aio.Channel` that sends each call to the client's current node."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable
from functools import partial
from typing import Any, Self
from weakref import WeakSet

import grpc

from . import _tracing
from ._config import Config
from ._connection import Connection
from ._errors import ErrorCode, WeftError, unreachable
from ._node import Node
from ._tasks import spawn
from ._tls import TlsCredentials

CANCELLATION_GRACE_S = 0.05

MetadataPairs = tuple[tuple[str, Any], ...]
ChannelKey = tuple[Node, TlsCredentials | None]


def call_metadata(config: Config, metadata: Iterable[tuple[str, Any]] | None) -> MetadataPairs:
    """Adds the token, the namespace and the trace context, unless the caller has set them."""
    given = tuple(metadata or ())
    names = {name for name, _ in given}
    defaults = list(config.tokens.metadata())
    if config.namespace:
        defaults.append(("weft-namespace", config.namespace))
    if "traceparent" in names:
        names.update(_tracing.TRACE_HEADERS)
    context = _tracing.current_headers() or {}
    defaults += [(name.lower(), value) for name, value in context.items() if value.isascii() and value.isprintable()]
    return given + tuple(pair for pair in defaults if pair[0] not in names)


def to_rpc_error(error: WeftError) -> grpc.aio.AioRpcError:
    statuses = {
        ErrorCode.UNAUTHENTICATED: grpc.StatusCode.UNAUTHENTICATED,
        ErrorCode.PERMISSION_DENIED: grpc.StatusCode.PERMISSION_DENIED,
    }
    status = statuses.get(error.code, grpc.StatusCode.UNAVAILABLE)
    trailers = grpc.aio.Metadata(("weft-code", error.code.name), ("weft-retry", error.retry.name))
    return grpc.aio.AioRpcError(status, grpc.aio.Metadata(), trailers, error.message, None)


class _NodeChannel:
    """The grpcio channel to one node, which is closed with the node."""

    def __init__(self, node: Node, tls: TlsCredentials | None) -> None:
        self.node = node
        self.channel = node.open_grpc_channel(grpc.aio, tls)
        # gRPC cancels a call that the application has dropped, unless something else refers to it.
        self.calls: WeakSet[grpc.aio.Call] = WeakSet()

    async def isolate(self, operation: Awaitable[Any]) -> Any:
        """Awaits an operation of a call in a task of its own.

        gRPC raises CancelledError for a call on a closed channel, which must not look like a cancellation of the
        calling task.
        """
        task = asyncio.ensure_future(operation)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
        if task.cancelled():
            raise unreachable(f"the connection to {self.node.address} was lost")
        return task.result()

    async def close(self) -> None:
        for call in list(self.calls):
            call.cancel()
        await self.channel.close(None)
        # gRPC completes cancelled calls on its own thread, and logs errors if their event loop has closed by then.
        await asyncio.sleep(CANCELLATION_GRACE_S)


class FailoverChannel(grpc.aio.Channel):
    """Calls wait for a connected node. A call whose node fails ends with UNAVAILABLE, and is not retried."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._channels: dict[ChannelKey, _NodeChannel] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def unary_unary(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self, lambda channel: channel.unary_unary(method, *arguments, **options))

    def unary_stream(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self, lambda channel: channel.unary_stream(method, *arguments, **options))

    def stream_unary(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self, lambda channel: channel.stream_unary(method, *arguments, **options))

    def stream_stream(self, method: str, *arguments: Any, **options: Any) -> Any:
        return partial(_Call, self, lambda channel: channel.stream_stream(method, *arguments, **options))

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

    async def _acquire(self, timeout: float) -> _NodeChannel:
        node = await self._connection.acquire(timeout)
        key = (node, node.credentials())
        if key not in self._channels:
            self._channels[key] = _NodeChannel(*key)
            node.on_close.append(lambda: self._retire(key))
        return self._channels[key]

    def _retire(self, key: ChannelKey) -> None:
        closing = spawn(self._channels.pop(key).close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)

    async def _wait_closed(self) -> None:
        if self._closing:
            await asyncio.wait(self._closing)


class _Call:
    """A `grpc.aio.Call` of any kind that starts once a node is connected."""

    def __init__(
        self,
        channel: FailoverChannel,
        select_method: Callable[[Any], Any],
        *request: Any,
        timeout: float | None = None,
        metadata: Iterable[tuple[str, Any]] | None = None,
        **options: Any,
    ) -> None:
        self._deadline = None if timeout is None else time.monotonic() + timeout
        self._call: Any = None
        self._is_cancelled = False
        self._connection = channel._connection
        config = self._connection.config
        pairs = call_metadata(config, metadata)

        async def start() -> _NodeChannel:
            target = await channel._acquire(config.timeout if timeout is None else timeout)
            method = select_method(target.channel)
            self._call = method(*request, timeout=self.time_remaining(), metadata=pairs, **options)
            target.calls.add(self._call)
            return target

        self._starting = spawn(start())

    async def _perform(self, operation: Callable[[Any], Any]) -> Any:
        try:
            target = await self._starting
            return await target.isolate(operation(self._call))
        except WeftError as error:
            if self._is_cancelled:
                raise asyncio.CancelledError from None
            raise to_rpc_error(error) from None
        except grpc.aio.AioRpcError as error:
            self._connection.report(self._starting.result().node, WeftError.from_rpc_error(error))
            raise
        except asyncio.CancelledError:
            self.cancel()
            raise

    async def _status(self, name: str) -> Any:
        try:
            value = await self._perform(lambda call: getattr(call, name)())
        except grpc.aio.AioRpcError as error:
            return getattr(error, name)()
        is_lost = self._starting.result().node.is_closed and not self._is_cancelled
        return grpc.StatusCode.UNAVAILABLE if value is grpc.StatusCode.CANCELLED and is_lost else value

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
