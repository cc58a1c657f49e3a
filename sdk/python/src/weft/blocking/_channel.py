"""A `grpc.Channel` that sends each call to the client's current node."""

import importlib
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Self

import grpc

from .._channel import ChannelKey, call_metadata, to_rpc_error
from .._connection import Connection
from .._errors import WeftError
from .._node import Node
from .._tasks import run_in_thread, spawn
from ._loop_thread import LoopThread


class FailoverChannel(grpc.Channel):
    """Calls wait for a connected node. A call whose node fails ends with an error, and is not retried."""

    def __init__(self, node_channels: Callable[[], NodeChannels]) -> None:
        self.node_channels = node_channels

    def unary_unary(self, method: str, *arguments: Any, **options: Any) -> Any:
        return _MultiCallable(self, lambda channel: channel.unary_unary(method, *arguments, **options))

    def unary_stream(self, method: str, *arguments: Any, **options: Any) -> Any:
        return _MultiCallable(self, lambda channel: channel.unary_stream(method, *arguments, **options))

    def stream_unary(self, method: str, *arguments: Any, **options: Any) -> Any:
        return _MultiCallable(self, lambda channel: channel.stream_unary(method, *arguments, **options))

    def stream_stream(self, method: str, *arguments: Any, **options: Any) -> Any:
        return _MultiCallable(self, lambda channel: channel.stream_stream(method, *arguments, **options))

    def subscribe(self, callback: Callable[[grpc.ChannelConnectivity], None], try_to_connect: bool = False) -> None:
        """Reports READY once, because calls wait for a node by themselves."""
        threading.Thread(target=callback, args=[grpc.ChannelConnectivity.READY], daemon=True).start()

    def unsubscribe(self, callback: Callable[[grpc.ChannelConnectivity], None]) -> None:
        """Does nothing: `subscribe` keeps no callback."""

    def close(self) -> None:
        """Does nothing: the client owns the connection."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, error: object, traceback: object) -> None:
        self.close()


class NodeChannels:
    """The grpcio channels of one process. Each is opened on first use, and closed with its node."""

    def __init__(self, thread: LoopThread, connection: Connection) -> None:
        self.config = connection.config
        self._thread = thread
        self._connection = connection
        self._channels: dict[ChannelKey, grpc.Channel] = {}

    def current(self, timeout: float) -> tuple[Node, grpc.Channel]:
        node = self._connection.node
        if node and (channel := self._channels.get((node, node.credentials()))):
            return node, channel
        try:
            return self._thread.run(lambda: self._open(timeout))
        except WeftError as error:
            raise to_rpc_error(error) from None

    def report(self, node: Node, error: grpc.RpcError) -> None:
        self._thread.post(partial(self._connection.report, node, WeftError.from_rpc_error(error)))

    async def _open(self, timeout: float) -> tuple[Node, grpc.Channel]:
        node = await self._connection.acquire(timeout)
        key = (node, node.credentials())
        if key not in self._channels:
            _adapt_grpc_to_gevent()
            self._channels[key] = node.open_grpc_channel(grpc, key[1])
            # Closing waits for the channel's calls to end, which must not block the event loop.
            node.on_close.append(lambda: spawn(run_in_thread(self._channels.pop(key).close)))
        return node, self._channels[key]


def _adapt_grpc_to_gevent() -> None:
    """Without this, a call of a stub would block all greenlets, and a streaming call would never end."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey and monkey.is_module_patched("threading"):
        importlib.import_module("grpc.experimental.gevent").init_gevent()


class _MultiCallable:
    def __init__(self, channel: FailoverChannel, select_method: Callable[[Any], Any]) -> None:
        self._channel = channel
        self._select_method = select_method

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        return self._invoke("__call__", *arguments, **options)

    def with_call(self, *arguments: Any, **options: Any) -> Any:
        return self._invoke("with_call", *arguments, **options)

    def future(self, *arguments: Any, **options: Any) -> Any:
        return self._invoke("future", *arguments, **options)

    def _invoke(
        self, style: str, request: Any, timeout: float | None = None, metadata: Any = None, **options: Any
    ) -> Any:
        channels = self._channel.node_channels()
        config = channels.config
        started_at = time.monotonic()
        node, channel = channels.current(config.timeout if timeout is None else timeout)
        method = getattr(self._select_method(channel), style)
        if timeout is not None:
            timeout -= time.monotonic() - started_at
        try:
            return method(request, timeout=timeout, metadata=call_metadata(config, metadata), **options)
        except grpc.RpcError as error:
            channels.report(node, error)
            raise
