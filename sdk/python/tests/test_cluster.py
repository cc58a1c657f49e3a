"""The asyncio API against `weft dev`."""

import asyncio

import grpc
import pytest

import weft
from weft.demo.v1 import greeter_pb2, greeter_pb2_grpc
from weft.v1 import services_pb2, services_pb2_grpc

TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


def connect(cluster, **options):
    return weft.connect(cluster.servers, **{**cluster.options, **options})


async def test_observer_reads_what_was_published(cluster):
    async with connect(cluster) as client:
        await client.create_topic("attributes", partitions=1)
        raw_headers = [("a", b"\xff"), ("a", None)]
        await client.publish("attributes", None, key=b"", raw_headers=raw_headers)
        await client.publish("attributes", '{"cups": 2}', key="alice", type="order", headers={"shop": "7"})
        assert (await client.publish("attributes", "later", delay=3600)).ticket is not None

        first, second = [event async for event in client.observe("attributes", start="earliest", until_end=True)]
        assert (first.null_data, first.empty_key, first.raw_headers) == (True, True, raw_headers)
        assert (second.offset, second.key, second.json(), second.headers) == (1, b"alice", {"cups": 2}, {"shop": "7"})


async def test_producers_share_a_stream_but_not_their_buffers_or_failures(cluster):
    async with connect(cluster) as client:
        await client.create_topic("shared", partitions=1, compacted=True)
        full, other = client.producer("shared", buffer_bytes=1), client.producer("shared")
        assert full._session is other._session is not client.producer("shared", name="writer")._session

        keyless = await full.send("rejected")
        first = await other.send("a", key="a", timeout=0.001)
        with pytest.raises(weft.WeftError, match="INVALID_ARGUMENT"):
            await full.close()
        assert keyless.exception().code == "INVALID_ARGUMENT"
        second = await other.publish("b", key="b")
        assert [(await first).offset, second.offset] == [0, 1]
        with pytest.raises(weft.WeftError, match="closed"):
            await full.send("late", key="c")


async def test_handler_retries_returns_a_result_and_continues_the_trace(cluster):
    async with connect(cluster) as client:
        await client.create_topic("handled", partitions=1)
        await client.create_topic("follow-up", partitions=1)
        await client.create_group("handled", "billing")

        async def handle(delivery):
            if delivery.attempt == 1:
                raise ValueError("not yet")
            await client.publish("follow-up", "")
            await consumer.close()
            return "billed"

        consumer = client.consume("handled", "billing")
        publishing = client.publish("handled", "", ack="handled", traceparent=TRACEPARENT)
        receipt, _ = await asyncio.gather(publishing, consumer.run(handle))
        assert receipt.handled == (weft.HandledResult("billing", "ACKED", b"billed", ""),)
        follow_up = await client.observe("follow-up", start="earliest").receive()
        assert follow_up.traceparent[:35] == TRACEPARENT[:35]


async def test_busy_consumer_does_not_recreate_its_deleted_group(cluster):
    async with connect(cluster) as client:
        await client.create_topic("busy", partitions=1)
        await client.publish("busy", "")
        started = asyncio.Event()

        async def handle(delivery):
            started.set()
            delivery.nack(delay=0.001)

        consuming = asyncio.create_task(client.consume("busy", "billing").run(handle))
        await started.wait()
        await client.delete_group("busy", "billing")
        with pytest.raises(weft.WeftError, match="UNKNOWN_GROUP"):
            await consuming
        assert not (await client.describe_topic("busy")).groups


async def test_oversized_result_does_not_rerun_the_handler(cluster, caplog):
    async with connect(cluster) as client:
        await client.create_topic("results", partitions=1)
        await client.create_group("results", "billing", max_deliveries=1)
        consuming = asyncio.create_task(client.consume("results", "billing").run(lambda _: bytes(4097)))
        assert (await client.publish("results", "", ack="handled")).handled[0][1:3] == ("ACKED", b"")
    await consuming
    assert "without the handler's result" in caplog.text


async def test_paused_consumer_leaves_its_events_to_others(cluster):
    async with connect(cluster) as client:
        await client.create_topic("paused", partitions=1)
        await client.create_group("paused", "billing", max_deliveries=1)
        await asyncio.gather(*[await client.send("paused", str(number)) for number in range(20)])
        async with client.consume("paused", "billing") as first:
            held = await first.receive()
            first.pause()
            with pytest.raises(TimeoutError):
                await first.receive(0.1)
            await held.ack()
            async with client.consume("paused", "billing") as second:
                rest = [await second.receive() for _ in range(19)]
                for delivery in rest:
                    delivery.ack()
            assert sorted(delivery.offset for delivery in [held, *rest]) == list(range(20))
            first.resume()
            await client.publish("paused", "resumed")
            assert (await first.receive()).text == "resumed"


async def test_stalled_consumer_releases_what_it_has_not_started(cluster):
    async with connect(cluster) as client:
        await client.create_topic("stalled", partitions=1)
        await client.publish("stalled", "")
        async with client.consume("stalled", "billing") as stalled:
            while not stalled._queue._waiting:
                await asyncio.sleep(0.01)
            waiting = stalled._queue._waiting[0]
            while not waiting.stale:
                await asyncio.sleep(0.01)
            assert (await stalled.receive()).attempt == 1


async def test_joined_consumer_fills_batches_beyond_its_prefetch(cluster):
    async with connect(cluster, compression="gzip") as client:
        await client.create_topic("batches", partitions=1)
        await asyncio.gather(*[await client.send("batches", "") for _ in range(6)])
        batches = []

        async def handle(batch):
            batches.append(sorted(delivery.offset for delivery in batch))
            if len(batches) == 1:
                min(batch, key=lambda delivery: delivery.offset).ack()
                await client.publish("batches", "")
                raise ValueError("not yet")
            await consumer.close()

        async with client.consume("batches", "billing", prefetch=2) as consumer:
            await consumer.run_batch(handle, max_events=6, max_wait=60)
        assert batches == [[0, 1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 6]]


async def test_typed_handler_parks_an_undecodable_event(cluster):
    greetings = weft.ProtobufSerializer(greeter_pb2.GreetRequest)
    with pytest.raises(weft.WeftError, match="INVALID_ARGUMENT"):
        weft.Event.encode(greetings, greeter_pb2.GreetResponse())
    async with connect(cluster) as client:
        await client.create_topic("typed", partitions=1)
        await client.create_group("typed", "billing")
        handler = weft.typed_handler(greetings, lambda greeting, event: f"{greeting.name} {event.content_type}")
        consuming = asyncio.create_task(client.consume("typed", "billing").run(handler))
        events = [b"\xff", weft.Event.encode(greetings, greeter_pb2.GreetRequest(name="tests"))]
        parked, acked = [(await client.publish("typed", event, ack="handled")).handled[0] for event in events]
    await consuming
    assert (parked.outcome, acked.result) == ("PARKED", b"tests application/protobuf")


async def test_events_larger_than_the_flow_control_windows(cluster):
    payloads = [bytes([number]) * (5 << 20) for number in range(3)]
    async with connect(cluster) as client:
        await client.create_topic("large", partitions=1, event_bytes_max=8 << 20)
        await asyncio.gather(*[await client.send("large", payload) for payload in payloads])
        async with client.observe("large", start="earliest", until_end=True) as observer:
            # An observer that does not read must not hold up the other calls of its connection.
            await client.publish("large", "")
            assert [event.data async for event in observer] == payloads


async def test_request_and_reply(cluster):
    async with connect(cluster) as client:
        await client.create_topic("prices", partitions=1)
        await client.publish("prices", "subscribed")
        async with client.observe("prices", start="earliest") as requests:
            await requests.receive()
            reply = asyncio.create_task(client.request("prices", "espresso", id="7", timeout=60))
            assert await client.reply(await requests.receive(), "2.80")
            assert ((await reply).text, (await reply).headers["weft-correlation-id"]) == ("2.80", "7")


async def test_key_value(cluster):
    async with connect(cluster) as client:
        await client.create_topic("settings", partitions=1, compacted=True)
        store = client.key_value("settings")
        version = await store.create("colour", "red")
        async with store.watch("colour") as changes:
            with pytest.raises(weft.WeftError, match="CONDITION_FAILED"):
                await store.create("colour", "green")
            await store.put("size", "large")
            await store.compare_and_set("colour", "blue", version)
            assert (await store.get("colour")).text == "blue"
            await store.delete("colour")
            assert await store.get("colour") is None
            seen = [await changes.receive() for _ in range(3)]
        assert [(event.text, event.deleted) for event in seen] == [("red", False), ("blue", False), ("", True)]


async def test_named_producer_is_fenced_permanently(cluster):
    async with connect(cluster) as client:
        await client.create_topic("fenced", partitions=1)
        async with client.producer("fenced", name="till") as old, client.producer("fenced", name="till") as new:
            await new.publish("new")
            for _ in range(2):
                with pytest.raises(weft.WeftError, match="PRODUCER_FENCED"):
                    await old.publish("old")


async def test_registration_gains_and_loses_slots(cluster):
    server = grpc.aio.server()
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    async with connect(cluster) as client:
        request = services_pb2.ConfigureServiceRequest(service="shop.Cart", balance="BALANCE_OWNED", create=True)
        await services_pb2_grpc.ServicesStub(client.channel()).ConfigureService(request)
        changes = asyncio.Queue()
        async with client.register("shop.Cart", address, on_slots=changes.put) as registration:
            assert (await changes.get()).gained
        assert registration.slots == {}
        assert any(changes.get_nowait().lost for _ in range(changes.qsize()))
    await server.stop(None)


async def test_channel_authenticates_calls(cluster):
    async with connect(cluster) as client:
        reply = await greeter_pb2_grpc.GreeterStub(client.channel()).Greet(greeter_pb2.GreetRequest(name="tests"))
        assert "tests" in str(reply)


async def test_access_and_tls_errors_fail_the_first_connection(cluster):
    with pytest.raises(weft.WeftError, match="UNAUTHENTICATED"):
        await connect(cluster, token="weft_wrong")
    with pytest.raises(weft.WeftError, match="check tls_ca"):
        await weft.connect(f"https://{cluster.servers[0]}", timeout=60)
