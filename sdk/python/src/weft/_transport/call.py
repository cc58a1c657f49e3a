"""One gRPC call: its messages and its status."""

import gzip
import struct
from collections import deque
from collections.abc import Callable
from urllib.parse import unquote

import grpc

from .._errors import ErrorCode, ProxyRejectionError, WeftError, from_status, unreachable
from .._tasks import Signal

MESSAGE_BYTES_MAX = 64 << 20
RECEIVE_WINDOW_BYTES = 4 << 20
# Small messages are not waited for, so that those of one turn of the event loop share a packet.
UNSENT_BYTES_MAX = 64 << 10

_PREFIX = struct.Struct(">?I")
_STATUSES = {str(status.value[0]): status for status in grpc.StatusCode}
# How gRPC interprets a response from something other than a gRPC server, such as a proxy.
_HTTP_STATUSES = {
    "401": grpc.StatusCode.UNAUTHENTICATED,
    "403": grpc.StatusCode.PERMISSION_DENIED,
    "404": grpc.StatusCode.UNIMPLEMENTED,
}


class Call:
    """The application's side of an HTTP/2 stream. `on_change` asks the connection to send what the call has."""

    def __init__(self, headers: list[tuple[str, str]], compresses: bool, on_change: Callable[[Call], None]) -> None:
        self.headers = [*headers, ("grpc-encoding", "gzip")] if compresses else headers
        self.stream_id = 0
        self.send_window = 0
        self.unsent = bytearray()
        self.is_half_closed = False
        self.has_sent_end = False
        self.has_ended = False
        self.drained = Signal()
        # The encoded heartbeat, which is discarded on arrival.
        self.heartbeat: bytes | None = None
        # Any data resets this, because a large message can take long on a slow network. None until data has arrived.
        self.silent_ticks: int | None = None
        self._compresses = compresses
        self._on_change = on_change
        self._error: WeftError | None = None
        self._partial = bytearray()
        self._messages: deque[bytes] = deque()
        self._received_bytes = 0
        self._readable = Signal()

    @property
    def has_unread_messages(self) -> bool:
        return bool(self._messages)

    def send(self, message: bytes | None) -> None:
        """Buffers a message, or half-closes the call with None."""
        if self.has_ended or self.is_half_closed:
            return
        if message is None:
            self.is_half_closed = True
        else:
            body = gzip.compress(message, 1, mtime=0) if self._compresses else message
            self.unsent += _PREFIX.pack(self._compresses, len(body))
            self.unsent += body
        self._on_change(self)

    async def drain(self) -> None:
        while len(self.unsent) > UNSENT_BYTES_MAX:
            await self.drained.wait()

    async def wait_readable(self, timeout: float | None) -> bool:
        """Waits for a message or the end. Returns False on timeout."""
        if not self._messages and not self.has_ended:
            await self._readable.wait(timeout)
        return bool(self._messages) or self.has_ended

    def receive(self) -> bytes | None:
        """Returns the next message, or None if there is none. Raises the call's error after its last message."""
        if self._messages:
            message = self._messages.popleft()
            self._request_credit()
            return message
        if self._error:
            raise self._error
        return None

    def take_credit(self) -> int:
        """Returns the flow-control credit to grant. There is none while the application has unread messages."""
        if self._messages or self._received_bytes < RECEIVE_WINDOW_BYTES // 4:
            return 0
        credit = self._received_bytes
        self._received_bytes = 0
        return credit

    def on_data(self, data: bytes, frame_bytes: int) -> None:
        self._received_bytes += frame_bytes
        self.silent_ticks = 0
        partial = self._partial
        partial += data
        while len(partial) >= _PREFIX.size:
            is_compressed, length = _PREFIX.unpack_from(partial)
            if is_compressed or length > MESSAGE_BYTES_MAX:
                self.end(WeftError(ErrorCode.TOO_LARGE, "a response is over 64 MiB, or is not a gRPC message"))
                return
            end = _PREFIX.size + length
            if len(partial) < end:
                break
            message = bytes(memoryview(partial)[_PREFIX.size : end])
            del partial[:end]
            if message != self.heartbeat:
                self._messages.append(message)
                self._readable.notify()
        self._request_credit()

    def on_headers(self, headers: dict[str, str]) -> None:
        """Applies the response's headers or trailers."""
        if "grpc-status" in headers:
            status = _STATUSES.get(headers["grpc-status"], grpc.StatusCode.UNKNOWN)
            message = unquote(headers.get("grpc-message", ""))
            self.end(None if status is grpc.StatusCode.OK else from_status(status, message, headers))
        elif (code := headers.get(":status", "200")) != "200":
            status = _HTTP_STATUSES.get(code, grpc.StatusCode.UNAVAILABLE)
            error = from_status(status, f"the server responded with HTTP status {code}", {})
            self.end(ProxyRejectionError(*error.args) if code == "400" else error)
        elif not headers.get("content-type", "").startswith("application/grpc"):
            self.end(unreachable("the server's response is not gRPC"))

    def end(self, error: WeftError | None) -> None:
        """Ends the call, unless it has ended. Messages that have arrived stay readable."""
        if self.has_ended:
            return
        self.has_ended = True
        self._error = error
        self.unsent.clear()
        self.drained.notify()
        self._readable.notify()
        self._on_change(self)

    def _request_credit(self) -> None:
        if self._received_bytes >= RECEIVE_WINDOW_BYTES // 4 and not self._messages:
            self._on_change(self)
