"""The client against scripted nodes."""

import asyncio
from contextlib import asynccontextmanager

import grpc
import pytest

import weft
from weft import _connection
from weft.v1 import cluster_pb2, cluster_pb2_grpc


class ScriptedNode(cluster_pb2_grpc.ClusterServicer):
    """Serves only the member stream and a method that never responds."""

    def __init__(self, is_outdated):
        self.is_outdated = is_outdated
        self.is_silent = False
        self.is_revoked = False
        self.members = []
        self.watched = asyncio.Event()
        self.called = asyncio.Event()

    async def WatchMembers(self, request, context):
        members = [cluster_pb2.Member(client_address=address) for address in self.members]
        heartbeat_ms = 0 if self.is_outdated else request.heartbeat_ms
        await context.write(cluster_pb2.WatchMembersResponse(members=members, heartbeat_ms=heartbeat_ms))
        self.watched.set()
        while not self.is_revoked:
            await asyncio.sleep(0.02)
            if not self.is_silent:
                await context.write(cluster_pb2.WatchMembersResponse(heartbeat=True))
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, "revoked", (("weft-code", "UNAUTHENTICATED"),))

    async def FinalizeUpgrade(self, request, context):
        self.called.set()
        await asyncio.Future()


@asynccontextmanager
async def scripted_node(is_outdated=False):
    node = ScriptedNode(is_outdated)
    node.server = grpc.aio.server()
    cluster_pb2_grpc.add_ClusterServicer_to_server(node, node.server)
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


async def test_rejects_a_cluster_of_an_earlier_release():
    async with scripted_node(is_outdated=True) as node:
        with pytest.raises(weft.WeftError, match="FEATURE_LEVEL"):
            await weft.connect(node.address, timeout=60)


async def test_revoked_token_is_final():
    async with scripted_node() as node, weft.connect(node.address, timeout=60) as client:
        node.is_revoked = True
        await client.channel().wait_for_state_change(grpc.ChannelConnectivity.READY)
        with pytest.raises(weft.WeftError, match="UNAUTHENTICATED"):
            await client.publish("orders", b"")
        with pytest.raises(weft.WeftError, match="UNAUTHENTICATED"):
            await client.consume("orders", "billing").receive()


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

        await producer.close(timeout=0)
        outcomes = await asyncio.gather(flooding, *receipts, return_exceptions=True)
        assert {outcome.message for outcome in outcomes} == {"the producer is closed"}


async def test_publish_times_out_while_the_cluster_is_down():
    async with scripted_node() as node, weft.connect(node.address, timeout=60) as client:
        await node.server.stop(None)
        with pytest.raises(weft.WeftError, match="no receipt") as raised:
            await client.producer("orders", timeout=0.1).publish(b"")
        assert raised.value.retry is weft.Retry.SAME
