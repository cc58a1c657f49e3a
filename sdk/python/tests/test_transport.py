"""The HTTP/2 transport against scripted frames and grpcio's server."""

import asyncio
import logging
import random
import struct
from contextlib import asynccontextmanager, suppress

import grpc
import hpack
import pytest

from weft import WeftError
from weft._config import Config
from weft._node import Node
from weft._stream_monitor import SILENT_TICKS_MAX, StreamMonitor
from weft._transport import http2
from weft._transport.dial import Endpoint
from weft.v1.events_pb2 import Event


class RecordingTransport:
    def __init__(self):
        self.written = bytearray()
        self.is_aborted = False

    def write(self, data):
        self.written += data

    def abort(self):
        self.is_aborted = True


def frame(kind, flags, stream_id, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream_id) + payload


async def open_calls(count):
    connection = http2.Http2Connection()
    connection.connection_made(RecordingTransport())
    connection.data_received(frame(http2.SETTINGS, 0, 0))
    calls = [connection.start([]) for _ in range(count)]
    await asyncio.sleep(0)
    return connection, calls


@asynccontextmanager
async def echo_node(*options):
    async def echo(requests, context):
        async for request in requests:
            yield request
        if reason := dict(context.invocation_metadata()).get("fail"):
            await context.abort(grpc.StatusCode.NOT_FOUND, f"{len(reason)} é%")

    handler = grpc.method_handlers_generic_handler(
        "weft.v1.Test", {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    )
    server = grpc.aio.server(handlers=[handler], options=options)
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    node = Node(Endpoint(address, "127.0.0.1", None), Config(address, {}))
    try:
        await node.connect(60)
        await node.unary("Test/Echo", Event(), Event, 60)
        yield node
    finally:
        node.close()
        await server.stop(None)


async def test_headers_of_a_cancelled_call_still_fill_the_table():
    connection, [cancelled, call] = await open_calls(2)
    cancelled.end(None)
    await asyncio.sleep(0)
    encoder = hpack.Encoder()
    for stream_id in (1, 3):
        trailers = encoder.encode([("grpc-status", "5"), ("grpc-message", "no such topic")])
        connection.data_received(frame(http2.HEADERS, http2.END_HEADERS | http2.END_STREAM, stream_id, trailers))
    with pytest.raises(WeftError, match="no such topic"):
        call.receive()


async def test_token_is_neither_indexed_nor_logged(caplog):
    caplog.set_level(logging.DEBUG)
    connection, _ = await open_calls(0)
    connection.data_received(frame(http2.SETTINGS, 0, 0, struct.pack(">HI", http2.HEADER_TABLE_SIZE, 0)))
    block = connection._encode_headers([("weft-token", "weft_secret"), ("te", "trailers")])
    assert "trailers" in caplog.text and "weft_secret" not in caplog.text

    decoder = hpack.Decoder()
    decoder.max_allowed_table_size = 0
    _, token = decoder.decode(block)
    assert token == ("weft-token", "weft_secret") and not token.indexable


async def test_random_frames_only_fail_calls():
    generator = random.Random(7)
    failures = 0
    for _ in range(2000):
        connection, [call] = await open_calls(1)
        for _ in range(4):
            payload = generator.randbytes(generator.choice([0, 1, 4, 6, 8, 12]))
            connection.data_received(
                frame(generator.randrange(11), generator.randrange(64), generator.randrange(2), payload)
            )
        await asyncio.sleep(0)
        connection.connection_lost(None)
        with suppress(WeftError):
            while call.receive() is not None:
                pass
            continue
        failures += 1
    assert failures == 2000


async def test_response_may_arrive_in_any_pieces():
    connection, [call] = await open_calls(1)
    headers = hpack.Encoder().encode([(":status", "200"), ("content-type", "application/grpc")])
    response = (
        frame(http2.HEADERS, http2.PADDED | http2.PRIORITY, 1, b"\x02" + bytes(5) + headers[:7] + bytes(2))
        + frame(http2.CONTINUATION, http2.END_HEADERS, 1, headers[7:])
        + frame(http2.DATA, http2.PADDED, 1, b"\x01\0\0\0\0\x02hi\0\0\0\0")
        + frame(http2.DATA, 0, 1, b"\0\x01!")
        + frame(http2.HEADERS, http2.END_HEADERS | http2.END_STREAM, 1, hpack.Encoder().encode([("grpc-status", "0")]))
    )
    for byte in response:
        connection.data_received(bytes([byte]))
    assert [call.receive() for _ in range(3)] == [b"hi", b"!", None]


async def test_streams_follow_the_acknowledgement_of_the_settings():
    connection, transport = http2.Http2Connection(), RecordingTransport()
    connection.connection_made(transport)
    connection.start([("name", "value")])
    await asyncio.sleep(0)
    connection.data_received(frame(http2.SETTINGS, 0, 0))
    await asyncio.sleep(0)
    assert transport.written.index(frame(http2.SETTINGS, http2.ACK, 0)) < transport.written.index(b"value")


async def test_slow_and_unread_streams_are_not_silent():
    _, calls = await open_calls(3)
    silent, slow, unread = calls
    monitor = StreamMonitor()
    for call in calls:
        monitor.add("Events/PublishStream", call)
    monitor.close()
    silent.on_data(bytes(5), 5)
    slow.on_data(b"\0\0\0\1\0", 5)
    unread.on_data(b"\0\0\0\0\1x", 6)
    for _ in range(SILENT_TICKS_MAX):
        slow.on_data(b"x", 1)
        monitor.tick(sends_keep_alives=False)
    assert [call.has_ended for call in calls] == [True, False, False]


async def test_goaway_fails_only_the_calls_that_were_not_accepted():
    connection, [accepted, ignored] = await open_calls(2)
    connection.data_received(frame(http2.GOAWAY, 0, 0, struct.pack(">II", 1, 0)))
    assert not accepted.has_ended
    for call in (ignored, connection.start([])):
        with pytest.raises(WeftError, match="accepts no new calls") as raised:
            call.receive()
        assert raised.value.retry == "SAME"


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "not valid HTTP/2"),
        (frame(http2.HEADERS, 5, 1, hpack.Encoder().encode([(":status", "502")])), "HTTP status 502"),
        (frame(http2.DATA, 0, 1, b"\0\x7f\0\0\0"), "TOO_LARGE"),
    ],
)
async def test_reports_a_response_that_is_not_grpc(response, message):
    connection, [call] = await open_calls(1)
    connection.data_received(response)
    with pytest.raises(WeftError, match=message):
        call.receive()


async def test_calls_beyond_the_stream_limit_wait_for_their_turn():
    # With overload protection, grpcio also counts closed streams that it has not freed yet, which no client can know.
    async with echo_node(("grpc.max_concurrent_streams", 2), ("grpc.http.overload_protection", 0)) as node:
        events = [Event(data=bytes([number]) * 200_000) for number in range(30)]
        assert await asyncio.gather(*(node.unary("Test/Echo", event, Event, 60) for event in events)) == events


async def test_streams_outlive_a_connection_that_takes_no_new_calls():
    async with echo_node(("grpc.max_connection_age_ms", 500), ("grpc.max_connection_age_grace_ms", 60_000)) as node:
        stream = node.duplex("Test/Echo", Event)
        await stream.open(Event())
        while node._http2.accepts_calls:
            await asyncio.sleep(0.01)
        assert (await node.unary("Test/Echo", Event(id="new"), Event, 60)).id == "new"
        assert (await stream.open(Event(id="old"))).id == "old"


async def test_compressed_messages_large_headers_and_statuses():
    async with echo_node(("grpc.max_metadata_size", 1 << 20), ("grpc.http2.max_frame_size", 16384)) as node:
        stream = node.duplex("Test/Echo", Event, (("fail", "x" * 40_000),), compresses=True)
        event = Event(data=bytes(100_000))
        stream.call.send(event.SerializeToString())
        assert len(stream.call.unsent) < 1000
        await stream.write(None)
        assert await stream.read() == event
        with pytest.raises(WeftError, match="NOT_FOUND: 40000 é%"):
            await stream.read()
