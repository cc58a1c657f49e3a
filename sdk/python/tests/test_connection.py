"""The client against scripted nodes."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
import pytest

import weft
import weft.blocking
from weft import _connection
from weft.v1 import cluster_pb2, cluster_pb2_grpc, errors_pb2, events_pb2, events_pb2_grpc


class ScriptedNode(cluster_pb2_grpc.ClusterServicer):
    """Serves only the member stream, the version and a method that never responds."""

    def __init__(self, feature_level):
        self.feature_level = feature_level
        self.is_silent = False
        self.is_revoked = False
        self.members = []
        self.watched = asyncio.Event()
        self.called = asyncio.Event()

    async def WatchMembers(self, request, context):
        if self.is_revoked:
            await self._reject(context)
        members = [cluster_pb2.Member(client_address=address) for address in self.members]
        await context.write(cluster_pb2.WatchMembersResponse(members=members, heartbeat_ms=request.heartbeat_ms))
        self.watched.set()
        while not self.is_revoked:
            await asyncio.sleep(0.02)
            if not self.is_silent:
                await context.write(cluster_pb2.WatchMembersResponse(heartbeat=True))
        await self._reject(context)

    async def GetVersion(self, request, context):
        return cluster_pb2.Version(version="0.6.0", feature_level=self.feature_level)

    async def _reject(self, context):
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, "revoked", (("weft-code", "UNAUTHENTICATED"),))

    async def FinalizeUpgrade(self, request, context):
        self.called.set()
        await asyncio.Future()


class UnreadyEvents(events_pb2_grpc.EventsServicer):
    """Rejects every batch, subscription and lookup with NOT_READY."""

    async def OpenProducer(self, request: object, context: object) -> events_pb2.OpenProducerResponse:
        return events_pb2.OpenProducerResponse(producer_id=1)

    async def PublishStream(self, requests: Any, context: Any) -> None:
        topic = events_pb2.Topic(id=1, partitions=1, event_bytes_max=1000)
        await context.write(events_pb2.PublishStreamResponse(opened={"topic": topic}))
        error = errors_pb2.Error(code=errors_pb2.ERROR_CODE_NOT_READY, retry=errors_pb2.RETRY_SAME)
        async for request in requests:
            answers = [{"request_id": batch.request_id, "error": error} for batch in request.batches.batches]
            await context.write(events_pb2.PublishStreamResponse(answers=answers))

    async def Subscribe(self, request: object, context: Any) -> None:
        await context.abort(grpc.StatusCode.UNAVAILABLE, "", (("weft-code", "NOT_READY"), ("weft-retry", "SAME")))

    GetKey = Subscribe


@asynccontextmanager
async def scripted_node(feature_level=6):
    node = ScriptedNode(feature_level)
    node.server = grpc.aio.server()
    cluster_pb2_grpc.add_ClusterServicer_to_server(node, node.server)
    events_pb2_grpc.add_EventsServicer_to_server(UnreadyEvents(), node.server)
    node.address = f"127.0.0.1:{node.server.add_insecure_port('127.0.0.1:0')}"
    await node.server.start()
    try:
        yield node
    finally:
        await node.server.stop(None)


async def test_leaves_a_silent_node_for_a_learned_member(monkeypatch):
    monkeypatch.setattr(_connection, "WATCHDOG_TICK_S", 0.1)
    async with scripted_node() as first, scripted_node() as second:
        first.members = [first.address, second.address]
        async with weft.connect(first.address, timeout=60) as client:
            call = cluster_pb2_grpc.ClusterStub(client.channel()).FinalizeUpgrade(cluster_pb2.FinalizeUpgradeRequest())
            await first.called.wait()
            first.is_silent = True
            with pytest.raises(grpc.RpcError) as raised:
                await call
            assert raised.value.code() == await call.code() == grpc.StatusCode.UNAVAILABLE
            await second.watched.wait()


def call_stub(client: weft.Client | weft.blocking.Client) -> Any:
    return events_pb2_grpc.EventsStub(client.channel()).GetKey(events_pb2.GetKeyRequest())


REJECTED_OPERATIONS = {
    "publish": lambda client: client.publish("orders", b""),
    "consume": lambda client: client.consume("orders", "billing").receive(),
    "lookup": lambda client: client.key_value("orders").get("key"),
    "stub": call_stub,
}


@pytest.mark.parametrize("operation", REJECTED_OPERATIONS.values(), ids=REJECTED_OPERATIONS)
async def test_leaves_a_node_that_is_not_ready(operation: Callable[[weft.Client], Awaitable[object]]) -> None:
    async with scripted_node() as first, scripted_node() as second:
        first.members = [second.address]
        client = await weft.connect(first.address, timeout=60)
        running = asyncio.ensure_future(operation(client))
        await asyncio.wait_for(second.watched.wait(), 30)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        with suppress(weft.WeftError):
            await client.close(0)


async def test_blocking_stub_leaves_a_node_that_is_not_ready() -> None:
    async with scripted_node() as first, scripted_node() as second:
        first.members = [second.address]
        with await asyncio.to_thread(weft.blocking.connect, first.address, timeout=60) as client:
            with pytest.raises(grpc.RpcError):
                await asyncio.to_thread(call_stub, client)
            await asyncio.wait_for(second.watched.wait(), 30)


async def test_rejects_a_cluster_below_level_6():
    async with scripted_node(feature_level=5) as node:
        with pytest.raises(
            weft.WeftError, match=r"FEATURE_LEVEL: .*0.6.0 at feature level 5.*cluster upgrade finalize"
        ):
            await weft.connect(node.address, timeout=60)


async def test_waits_for_a_node_that_does_not_know_its_level():
    async with scripted_node(feature_level=0) as node:
        with pytest.raises(weft.WeftError, match=r"UNREACHABLE: .*is starting"):
            await weft.connect(node.address, timeout=1)


async def test_client_outlives_a_rejected_token():
    changes = asyncio.Queue()
    options = {"timeout": 60, "on_state_change": lambda state, error: changes.put((state, error and error.code))}
    async with scripted_node() as node, weft.connect(node.address, **options) as client:
        node.is_revoked = True
        await client.channel().wait_for_state_change(grpc.ChannelConnectivity.READY)
        with pytest.raises(weft.WeftError, match="UNAUTHENTICATED"):
            await client.publish("orders", b"")
        with pytest.raises(weft.WeftError, match="UNAUTHENTICATED"):
            await client.consume("orders", "billing").receive()
        node.is_revoked = False
        seen = [await changes.get() for _ in range(3)]
        assert client.state == "connected"
    assert seen == [("connected", None), ("reconnecting", "UNAUTHENTICATED"), ("connected", None)]
    assert (changes.get_nowait(), client.state) == (("closed", None), "closed")


async def test_tries_each_address_of_a_name(monkeypatch):
    async with scripted_node() as node:
        port = int(node.address.rpartition(":")[2])
        monkeypatch.setattr(
            socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", (f"127.0.0.{n}", 0)) for n in (1, 2)]
        )
        monkeypatch.setattr("random.shuffle", lambda endpoints: endpoints.sort(reverse=True))
        with socket.create_server(("127.0.0.2", port)) as frozen:
            async with weft.connect(f"nodes.localhost:{port}", timeout=60):
                frozen.settimeout(0)
                frozen.accept()[0].close()


@pytest.mark.parametrize("status", ["200 OK", "403 Forbidden"])
async def test_connects_through_a_proxy(monkeypatch, status):
    requests = []

    async def copy(reader, writer):
        while data := await reader.read(65536):
            writer.write(data)
        writer.close()

    async def tunnel(reader, writer):
        requests.append(await reader.readuntil(b"\r\n\r\n"))
        writer.write(f"HTTP/1.1 {status}\r\n\r\n".encode())
        from_node, to_node = await asyncio.open_connection(*node.address.split(":"))
        await asyncio.gather(copy(reader, to_node), copy(from_node, writer), return_exceptions=True)

    async with scripted_node() as node, await asyncio.start_server(tunnel, "127.0.0.1") as proxy:
        monkeypatch.setenv("grpc_proxy", f"http://shop:p%40ss@127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
        monkeypatch.setenv("no_grpc_proxy", "other.invalid,10.0.0.0/8")
        if status == "200 OK":
            await (await weft.connect("node.invalid:7400", timeout=60)).close()
        else:
            with pytest.raises(weft.WeftError, match=r"the proxy .* rejects the connection .*403 Forbidden"):
                await weft.connect("node.invalid:7400", timeout=1)
    assert requests[0].startswith(b"CONNECT node.invalid:7400 ")
    assert b"Basic c2hvcDpwQHNz" in requests[0]


async def test_waits_take_a_timeout():
    async with scripted_node() as node, weft.connect(node.address, timeout=60) as client:
        await node.server.stop(None)
        producer = client.producer("orders", buffer_bytes=1)
        with pytest.raises(weft.WeftError, match="DEADLINE: publishing"):
            await producer.publish(b"", timeout=0.01)
        with pytest.raises(weft.WeftError, match="DEADLINE: waiting for buffer") as raised:
            await producer.send(b"", timeout=0.01)
        assert raised.value.retry is weft.Retry.SAME
        for wait in (producer.flush(0.01), client.key_value("settings").put("theme", "", timeout=0.01)):
            with pytest.raises(weft.WeftError, match="DEADLINE"):
                await wait
        with pytest.raises(weft.WeftError, match="UNREACHABLE"):
            await client.describe_topic("orders", timeout=0.01)
        for subscriber in (client.consume("orders", "billing"), client.observe("orders")):
            with pytest.raises(TimeoutError):
                await subscriber.receive(0.01)
        await client.close(0)


async def test_buffer_is_bounded_while_the_cluster_is_down():
    async with scripted_node() as node, weft.connect(node.address, timeout=60) as client:
        await node.server.stop(None)
        producer = client.producer("orders", buffer_bytes=100_000)
        receipts = []

        async def flood():
            for _ in range(1000):
                receipts.append(await producer.send(bytes(1000)))

        flooding = asyncio.create_task(flood())
        while not producer._blocked_senders:
            assert not flooding.done()
            await asyncio.sleep(0)
        assert len(receipts) == 80

        with pytest.raises(weft.WeftError, match="the producer is closed"):
            await producer.close(timeout=0)
        outcomes = await asyncio.gather(flooding, *receipts, return_exceptions=True)
        assert {outcome.message for outcome in outcomes} == {"the producer is closed"}


async def test_publish_times_out_while_the_cluster_is_down():
    async with scripted_node() as node, weft.connect(node.address, timeout=60) as client:
        await node.server.stop(None)
        with pytest.raises(weft.WeftError, match="no receipt") as raised:
            await client.producer("orders", timeout=0.1).publish(b"")
        assert raised.value.retry is weft.Retry.SAME
