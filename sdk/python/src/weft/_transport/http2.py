"""The client side of an HTTP/2 connection (RFC 9113), with the features that gRPC needs."""

import asyncio
import copy
import os
import socket
import ssl
import struct
from typing import cast
from weakref import WeakSet

import hpack

from .._errors import ErrorCode, Retry, WeftError, unreachable
from .call import RECEIVE_WINDOW_BYTES, Call

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
END_STREAM, ACK, END_HEADERS, PADDED, PRIORITY = 0x1, 0x1, 0x4, 0x8, 0x20
HEADER_TABLE_SIZE, ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE = 1, 2, 3, 4, 5
REFUSED_STREAM, CANCEL, ENHANCE_YOUR_CALM, INADEQUATE_SECURITY = 0x7, 0x8, 0xB, 0xC

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DEFAULT_WINDOW_BYTES = 65_535
DEFAULT_FRAME_BYTES = 16_384
FRAME_BYTES_MAX = 1 << 20
HEADER_BLOCK_BYTES_MAX = 128 << 10
# The windows of the streams bound the memory, so that of the connection need not.
CONNECTION_WINDOW_BYTES = 1 << 30
STREAM_ID_MAX = 2**31 - 1
HEADER_TABLE_BYTES_MAX = 4096
TOKEN_HEADER = "weft-token"

# The length and the type share the first field.
_FRAME_HEADER = struct.Struct(">IBI")
_SETTING = struct.Struct(">HI")
_UINT32 = struct.Struct(">I")

_connections: WeakSet[Http2Connection] = WeakSet()


class ProtocolError(Exception):
    """The server has violated HTTP/2."""


def is_tls_failure(error: BaseException | None) -> bool:
    """Returns whether an error is a rejected handshake, and not merely an interrupted one."""
    interruptions = (ssl.SSLEOFError, ssl.SSLSyscallError, ssl.SSLZeroReturnError)
    return isinstance(error, ssl.SSLError) and not isinstance(error, interruptions)


def _not_accepted() -> WeftError:
    return WeftError(ErrorCode.UNREACHABLE, "the node accepts no new calls on this connection", Retry.SAME)


def _reset_error(code: int) -> WeftError:
    if code == INADEQUATE_SECURITY:
        return WeftError(ErrorCode.PERMISSION_DENIED, "the node requires TLS: use https://, tls_ca or WEFT_TLS_CA")
    if code == ENHANCE_YOUR_CALM:
        message = "the node closed the connection, because this process did not respond in time or exceeded a limit"
        return WeftError(ErrorCode.UNREACHABLE, message, Retry.IF_IDEMPOTENT)
    retry = Retry.SAME if code == REFUSED_STREAM else Retry.IF_IDEMPOTENT
    return WeftError(ErrorCode.UNREACHABLE, f"the node ended the call with HTTP/2 error {code}", retry)


class Http2Connection(asyncio.Protocol):
    """Multiplexes calls, which may start before it is connected.

    Everything that becomes ready in one turn of the event loop is sent in one write.
    """

    def __init__(self) -> None:
        # Why the socket failed. With TLS 1.3, the rejection of a client certificate arrives after the handshake.
        self.socket_error: Exception | None = None
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._failure: WeftError | None = None
        self._has_settings = False
        self._is_going_away = False
        self._is_paused = False
        self._is_flush_scheduled = False

        self._open: dict[int, Call] = {}
        # Dictionaries serve as ordered sets: the calls that wait for a stream, and those with something to send.
        self._queued: dict[Call, None] = {}
        self._changed: dict[Call, None] = {}
        self._next_stream_id = 1

        self._incoming = bytearray()
        self._outgoing = bytearray(PREFACE)
        self._header_block = bytearray()
        self._header_flags = 0
        self._encoder = hpack.Encoder()
        self._decoder = hpack.Decoder(max_header_list_size=HEADER_BLOCK_BYTES_MAX)
        self._received_bytes = 0
        self._send_window = DEFAULT_WINDOW_BYTES
        self._initial_window = DEFAULT_WINDOW_BYTES
        self._frame_bytes_max = DEFAULT_FRAME_BYTES
        self._streams_max = STREAM_ID_MAX

    @property
    def is_closed(self) -> bool:
        return self._failure is not None

    @property
    def accepts_calls(self) -> bool:
        return not (self._failure or self._is_going_away)

    def start(self, headers: list[tuple[str, str]], compresses: bool = False) -> Call:
        call = Call(headers, compresses, self._on_call_change)
        if self._failure or self._is_going_away:
            call.end(copy.copy(self._failure) or _not_accepted())
        else:
            self._queued[call] = None
            self._schedule_flush()
        return call

    def close(self, error: WeftError) -> None:
        """Fails all calls, and drops the socket without waiting for the server."""
        if self._failure:
            return
        self._failure = error
        for call in [*self._open.values(), *self._queued]:
            call.end(copy.copy(error))
        if self._transport:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._failure:
            self._transport.abort()
            return
        _connections.add(self)
        settings = {
            ENABLE_PUSH: 0,
            INITIAL_WINDOW_SIZE: RECEIVE_WINDOW_BYTES,
            MAX_FRAME_SIZE: FRAME_BYTES_MAX,
        }
        self._add_frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*setting) for setting in settings.items()))
        self._add_frame(WINDOW_UPDATE, 0, 0, _UINT32.pack(CONNECTION_WINDOW_BYTES))
        self._schedule_flush()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self.socket_error = error
        self.close(unreachable(f"the connection was lost: {error}" if error else "the node closed the connection"))

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        self._schedule_flush()

    def data_received(self, data: bytes) -> None:
        incoming = self._incoming
        incoming += data
        try:
            while len(incoming) >= _FRAME_HEADER.size and not self._failure:
                length_and_type, flags, stream_id = _FRAME_HEADER.unpack_from(incoming)
                length = length_and_type >> 8
                if length > FRAME_BYTES_MAX:
                    raise ProtocolError("a frame is too large")
                end = _FRAME_HEADER.size + length
                if len(incoming) < end:
                    break
                payload = bytes(memoryview(incoming)[_FRAME_HEADER.size : end])
                del incoming[:end]
                self._on_frame(length_and_type & 0xFF, flags, stream_id & STREAM_ID_MAX, payload)
        except (ProtocolError, hpack.HPACKError, struct.error) as error:
            self.close(unreachable(f"the response is not valid HTTP/2 ({error}): check the port and the TLS settings"))

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        call = self._open.get(stream_id)
        if kind == DATA:
            self._on_data(call, flags, payload)
        elif kind in (HEADERS, CONTINUATION):
            self._on_header_fragment(call, kind, flags, payload)
        elif kind == WINDOW_UPDATE:
            increment = _UINT32.unpack(payload)[0] & STREAM_ID_MAX
            if stream_id == 0:
                self._send_window += increment
            elif call:
                call.send_window += increment
            if self._changed:
                self._schedule_flush()
        elif kind == RST_STREAM and call:
            self._on_stream_closed(call, _reset_error(_UINT32.unpack(payload)[0]))
        elif kind == SETTINGS and not flags & ACK:
            self._on_settings(payload)
        elif kind == PING and not flags & ACK:
            self._add_frame(PING, ACK, 0, payload)
            self._schedule_flush()
        elif kind == GOAWAY:
            self._on_goaway(*struct.unpack_from(">II", payload))

    def _on_data(self, call: Call | None, flags: int, payload: bytes) -> None:
        self._received_bytes += len(payload)
        if self._received_bytes >= CONNECTION_WINDOW_BYTES // 4:
            self._add_frame(WINDOW_UPDATE, 0, 0, _UINT32.pack(self._received_bytes))
            self._received_bytes = 0
            self._schedule_flush()
        if call and not call.has_ended:
            call.on_data(_without_padding(flags, payload), len(payload))
            if flags & END_STREAM:
                call.end(unreachable("the call ended without a status"))

    def _on_header_fragment(self, call: Call | None, kind: int, flags: int, payload: bytes) -> None:
        if kind == HEADERS:
            self._header_flags = flags
            self._header_block = bytearray(_without_padding(flags, payload)[5 if flags & PRIORITY else 0 :])
        else:
            self._header_block += payload
        if len(self._header_block) > HEADER_BLOCK_BYTES_MAX:
            raise ProtocolError("the headers are too large")
        if not flags & END_HEADERS:
            return
        # The block of a cancelled call also changes the decoder's table.
        headers = self._decoder.decode(bytes(self._header_block), raw=True)
        if not call:
            return
        call.on_headers({name.decode("latin-1"): value.decode(errors="replace") for name, value in headers})
        if self._header_flags & END_STREAM:
            error = unreachable("the call ended without a status")
            if call.has_sent_end:
                self._on_stream_closed(call, error)
            else:
                call.end(error)

    def _on_stream_closed(self, call: Call, error: WeftError) -> None:
        del self._open[call.stream_id]
        call.end(error)

    def _on_settings(self, payload: bytes) -> None:
        for name, value in _SETTING.iter_unpack(payload):
            if name == INITIAL_WINDOW_SIZE:
                for call in self._open.values():
                    call.send_window += value - self._initial_window
                self._initial_window = value
            elif name == HEADER_TABLE_SIZE:
                self._encoder.header_table_size = min(value, HEADER_TABLE_BYTES_MAX)
            elif name == MAX_FRAME_SIZE:
                self._frame_bytes_max = min(max(value, DEFAULT_FRAME_BYTES), FRAME_BYTES_MAX)
            elif name == MAX_CONCURRENT_STREAMS:
                self._streams_max = value
        self._has_settings = True
        self._add_frame(SETTINGS, ACK, 0, b"")
        self._schedule_flush()

    def _on_goaway(self, last_stream_id: int, code: int) -> None:
        if code:
            self.close(_reset_error(code if code != REFUSED_STREAM else CANCEL))
            return
        self._is_going_away = True
        for call in [*self._queued, *(call for call in self._open.values() if call.stream_id > last_stream_id)]:
            call.end(_not_accepted())

    def _on_call_change(self, call: Call) -> None:
        if call.stream_id:
            self._changed[call] = None
        elif call.has_ended:
            self._queued.pop(call, None)
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._is_flush_scheduled and not self._failure:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if self._failure or self._is_paused or not self._transport:
            return
        self._serve_calls()
        # With a window below the default, nginx refuses streams that precede the acknowledgement of its settings.
        if self._queued and self._has_settings:
            self._open_streams()
            self._serve_calls()
        if self._outgoing:
            outgoing = self._outgoing
            self._outgoing = bytearray()
            self._transport.write(outgoing)

    def _open_streams(self) -> None:
        while self._queued and len(self._open) < self._streams_max:
            if self._next_stream_id > STREAM_ID_MAX:
                self._on_goaway(STREAM_ID_MAX, 0)
                return
            call = next(iter(self._queued))
            del self._queued[call]
            call.stream_id = self._next_stream_id
            call.send_window = self._initial_window
            self._next_stream_id += 2
            self._open[call.stream_id] = call
            self._changed[call] = None

            block = self._encode_headers(call.headers)
            for start in range(0, len(block), self._frame_bytes_max):
                end = start + self._frame_bytes_max
                flags = END_HEADERS if end >= len(block) else 0
                self._add_frame(CONTINUATION if start else HEADERS, flags, call.stream_id, block[start:end])

    def _encode_headers(self, headers: list[tuple[str, str]]) -> bytes:
        # `encode` logs its block at the debug level. `add` redacts a sensitive value, and keeps proxies from indexing it.
        block = self._encoder.encode([header for header in headers if header[0] != TOKEN_HEADER], huffman=False)
        for name, value in headers:
            if name == TOKEN_HEADER:
                block += self._encoder.add((name.encode(), value.encode()), sensitive=True)
        return block

    def _serve_calls(self) -> None:
        # The call with the least to send goes first, so that acks do not wait behind a backlog of events.
        for call in sorted(self._changed, key=lambda call: len(call.unsent)):
            if not call.has_ended:
                self._add_data(call)
            elif self._open.pop(call.stream_id, None):
                self._add_frame(RST_STREAM, 0, call.stream_id, _UINT32.pack(CANCEL))
            if not call.unsent:
                del self._changed[call]

    def _add_data(self, call: Call) -> None:
        if credit := call.take_credit():
            self._add_frame(WINDOW_UPDATE, 0, call.stream_id, _UINT32.pack(credit))
        while not call.has_sent_end:
            size = max(min(len(call.unsent), call.send_window, self._send_window, self._frame_bytes_max), 0)
            call.has_sent_end = call.is_half_closed and size == len(call.unsent)
            if not (size or call.has_sent_end):
                break
            self._add_frame(DATA, END_STREAM if call.has_sent_end else 0, call.stream_id, call.unsent[:size])
            del call.unsent[:size]
            call.send_window -= size
            self._send_window -= size
        call.drained.notify()

    def _add_frame(self, kind: int, flags: int, stream_id: int, payload: bytes | bytearray) -> None:
        self._outgoing += _FRAME_HEADER.pack(len(payload) << 8 | kind, flags, stream_id)
        self._outgoing += payload

    def _disown(self) -> None:
        """Gives up the socket in a forked child, so that the node notices when the parent exits."""
        self._failure = self._failure or unreachable("the connection belongs to the parent process")
        inherited = self._transport.get_extra_info("socket") if self._transport else None
        self._transport = None
        if inherited and inherited.fileno() >= 0:
            # The descriptor must stay valid, because the inherited socket object closes it when it is collected.
            with socket.socket() as placeholder:
                os.dup2(placeholder.fileno(), inherited.fileno(), inheritable=False)


def _without_padding(flags: int, payload: bytes) -> bytes:
    if not flags & PADDED:
        return payload
    if not payload or payload[0] >= len(payload):
        raise ProtocolError("invalid padding")
    return payload[1 : len(payload) - payload[0]]


def _disown_all() -> None:
    for connection in list(_connections):
        connection._disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
