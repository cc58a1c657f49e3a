"""`flush` and `close` raise the failed sends that the application has not read. A compacted topic needs keys."""

import asyncio
import gc

import pytest

import weft


def rejection():
    return pytest.raises(weft.WeftError, match="INVALID_ARGUMENT")


async def connect(cluster, topic):
    client = await weft.connect(cluster.servers, **cluster.options)
    await client.create_topic(topic, partitions=1, compacted=True)
    return client


async def test_an_unread_failure_is_raised_once(cluster):
    client = await connect(cluster, "unread")
    producer = client.producer("unread")
    for send, finish in [
        (producer.send, producer.flush),
        (producer.send, producer.close),
        (lambda data: client.send("unread", data), client.flush),
        (lambda data: client.send("unread", data), client.close),
    ]:
        read = await send("keyless")
        (await send("keyless")).cancel()
        with rejection():
            await read
        with rejection():
            await finish()
        await finish()


async def test_a_failure_that_was_read_is_not_raised_again(cluster):
    async with await connect(cluster, "read") as client, client.producer("read") as producer:
        with rejection():
            await producer.publish("keyless")
        awaited, finished, gathered = [await producer.send("keyless") for _ in range(3)]
        with rejection():
            await awaited
        await asyncio.wait([finished])
        with rejection():
            await finished
        await asyncio.gather(gathered, return_exceptions=True)


async def test_the_client_reports_for_a_dropped_producer(cluster):
    client = await connect(cluster, "dropped")
    await asyncio.wait([await client.producer("dropped").send("keyless")])
    gc.collect()
    with rejection():
        await client.close()
    assert client.state == "closed"


async def test_a_failure_does_not_replace_the_exception_of_a_block(cluster):
    with pytest.raises(KeyError):
        async with await connect(cluster, "masked") as client:
            await client.send("masked", "keyless")
            raise KeyError


def test_the_blocking_producer_follows_the_same_rule(blocking_client):
    blocking_client.create_topic("unread-blocking", partitions=1, compacted=True)
    producer = blocking_client.producer("unread-blocking")
    with rejection():
        producer.send("keyless").result()
    producer.flush()
    with rejection(), producer:
        producer.send("keyless")
