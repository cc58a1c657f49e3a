"""The connection to one node, and its calls."""

import asyncio
import math
import time
from collections.abc import Callable
from typing import Any

import grpc
from google.protobuf.message import DecodeError, Message

from ._config import Config
from ._errors import ErrorCode, Retry, WeftError, unreachable
from ._stream_monitor import TICK_S, StreamMonitor
from ._tasks import spawn
from ._tls import TlsCredentials
from ._token import Metadata
from ._transport.call import MESSAGE_BYTES_MAX, Call
from ._transport.dial import Endpoint, dial
from ._transport.http2 import Http2Connection, is_tls_failure

REDIAL_TIMEOUT_S = 5.0
TLS_REREAD_INTERVAL_S = 1.0
# The header grpc-timeout has at most eight digits.
_TIMEOUT_MS_MAX = 99_999_999


class Node:
    """A connection to one node. Closing it fails all of its calls with UNREACHABLE."""

    def __init__(self, endpoint: Endpoint, config: Config) -> None:
        self.endpoint = endpoint
        self.address = endpoint.address
        self.config = config
        self.is_closed = False
        self.on_close: list[Callable[[], object]] = []
        self.streams = StreamMonitor()
        self._tls: TlsCredentials | None = None
        self._tls_read_at = -math.inf
        self._http2 = Http2Connection()
        # Connections that take no new calls, but whose calls continue.
        self._retired: list[Http2Connection] = []
        self._redialing: asyncio.Task[None] | None = None

    @property
    def has_rejected_tls(self) -> bool:
        return is_tls_failure(self._http2.socket_error)

    def credentials(self, age_max: float = TLS_REREAD_INTERVAL_S) -> TlsCredentials | None:
        """Returns what the TLS files held at most `age_max` seconds ago."""
        if self.config.tls and (now := time.monotonic()) - self._tls_read_at >= age_max:
            self._tls_read_at = now
            self._tls = self.config.tls.current()
        return self._tls

    async def connect(self, timeout: float) -> None:
        tls = self.credentials(age_max=0)
        try:
            await asyncio.wait_for(dial(self.endpoint, tls and tls.context, self._http2), timeout)
        except (OSError, ValueError) as error:
            self._http2.socket_error = error
            raise unreachable(str(error) or f"no response within {timeout:g} s") from None

    async def unary[Response: Message](
        self, method: str, request: Message, response: type[Response], timeout: float, metadata: Metadata = ()
    ) -> Response:
        timeout_ms = min(math.ceil(timeout * 1000), _TIMEOUT_MS_MAX)
        stream = self.watch(method, request, response, (*metadata, ("grpc-timeout", f"{timeout_ms}m")))
        try:
            if not await stream.call.wait_readable(timeout):
                raise WeftError(ErrorCode.DEADLINE, f"no response from {self.address} in time", Retry.IF_IDEMPOTENT)
            return await stream.read()
        except BaseException:
            stream.cancel()
            raise

    def watch[Response: Message](
        self, method: str, request: Message, response: type[Response], metadata: Metadata = ()
    ) -> Stream[Response]:
        """Starts a call with one request."""
        stream = self.duplex(method, response, metadata)
        stream.call.send(request.SerializeToString())
        stream.call.send(None)
        return stream

    def duplex[Response: Message](
        self, method: str, response: type[Response], metadata: Metadata = (), *, compresses: bool = False
    ) -> Stream[Response]:
        """Starts a bidirectional call."""
        if not (self._http2.accepts_calls or self.is_closed):
            self._retired = [each for each in (*self._retired, self._http2) if not each.is_closed]
            self._http2 = Http2Connection()
            self._redialing = spawn(self._redial())
        token = self.config.tokens.metadata()
        headers = [
            (":method", "POST"),
            (":scheme", "https" if self.config.tls else "http"),
            (":path", f"/weft.v1.{method}"),
            (":authority", self.address),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            *token,
            *metadata,
        ]
        call = self._http2.start(headers, compresses)
        self.streams.add(method, call)
        return Stream(self, call, response, token)

    def open_grpc_channel(self, api: Any, tls: TlsCredentials | None) -> Any:
        """Returns a channel of `api`, which is `grpc` or `grpc.aio`, with this connection's route.

        grpcio reconnects with the same credentials, so renewed ones need another channel.
        """
        endpoint = self.endpoint
        options: list[tuple[str, int | str]] = [
            ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
            ("grpc.max_metadata_size", 128 << 10),
            # Without a service config, grpcio repeats only the calls that no server has accepted, as after a GOAWAY.
            ("grpc.enable_retries", 1),
            ("grpc.enable_http_proxy", int(endpoint.proxy is not None)),
            ("grpc.service_config_disable_resolution", 1),
            ("grpc.default_authority", self.address),
            ("grpc.max_reconnect_backoff_ms", 1000),
            # A new channel must not inherit the dead connection or the reconnect delay of an earlier one.
            ("grpc.use_local_subchannel_pool", 1),
        ]
        if endpoint.proxy:
            target = f"dns:///{self.address}"
        else:
            target = f"ipv6:[{endpoint.ip}]" if ":" in endpoint.ip else f"ipv4:{endpoint.ip}"
            target += f":{endpoint.port}"
        if not tls:
            return api.insecure_channel(target, options)
        options.append(("grpc.ssl_target_name_override", endpoint.host))
        return api.secure_channel(target, grpc.ssl_channel_credentials(*tls.pems), options)

    def retire(self) -> None:
        """Closes a replaced connection once no consumer on it has a live node, which can differ behind a proxy."""
        if self.streams.has_live_consumer():
            asyncio.get_running_loop().call_later(TICK_S / 2, self.retire)
        else:
            self.close()

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self.streams.close()
        if self._redialing:
            self._redialing.cancel()
        for connection in (self._http2, *self._retired):
            connection.close(unreachable(f"the connection to {self.address} was lost"))
        for callback in self.on_close:
            callback()

    async def _redial(self) -> None:
        """Connects again for new calls. Proxies retire connections after some time, but let their streams continue."""
        try:
            await self.connect(REDIAL_TIMEOUT_S)
        except WeftError as error:
            self._http2.close(WeftError(ErrorCode.NOT_READY, error.message, Retry.SAME))


class Stream[Response: Message]:
    """A streaming call. Only reads report its failure."""

    def __init__(self, node: Node, call: Call, response: type[Response], token: Metadata) -> None:
        self.node = node
        self.call = call
        self._response = response
        self._token = token

    async def read(self, timeout: float | None = None) -> Response:
        """Returns the next response. Raises UNREACHABLE if the stream ends without an error."""
        if not await self.call.wait_readable(timeout):
            raise unreachable(f"no response from {self.node.address} within {timeout:g} s")
        try:
            message = self.call.receive()
            if message is None:
                raise unreachable(f"{self.node.address} ended the stream")
            return self._response.FromString(message)
        except DecodeError:
            raise unreachable(f"{self.node.address} sent a malformed response") from None
        except WeftError as error:
            raise self.node.config.tokens.classify(error, self._token) from None

    async def write(self, frame: bytes | None) -> bool:
        """Sends a frame, or half-closes the stream with None. Returns False if the stream has ended."""
        self.call.send(frame)
        await self.call.drain()
        return not self.call.has_ended

    async def open(self, request: Message) -> Response:
        """Sends the first frame, and returns the first response."""
        self.call.send(request.SerializeToString())
        return await self.read(self.node.config.timeout)

    def is_token_replaced(self) -> bool:
        return self.node.config.tokens.is_replaced(self._token)

    def cancel(self) -> None:
        if not self.call.has_ended:
            self.call.end(unreachable("the call was cancelled"))
