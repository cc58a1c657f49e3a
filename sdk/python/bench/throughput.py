"""Measures publish and consume-with-ack throughput: throughput.py weft|nats ADDRESS EVENTS."""

import asyncio
import json
import sys
import time

import nats

import weft

PAYLOAD = b"x" * 128
KEYS = [f"key-{number}".encode() for number in range(1000)]
PREFETCH = 1000


async def measure_weft(address: str, events: int) -> tuple[float, float]:
    async with weft.connect(address) as client:
        started_at = time.perf_counter()
        producer = client.producer("bench")
        receipts = [await producer.send(PAYLOAD, key=KEYS[number % len(KEYS)]) for number in range(events)]
        for receipt in receipts:
            await receipt
        publish_seconds = time.perf_counter() - started_at
        receipts.clear()

        started_at = time.perf_counter()
        async with client.consume("bench", "bench", prefetch=PREFETCH) as consumer:
            remaining = events
            async for delivery in consumer:
                delivery.ack()
                remaining -= 1
                if not remaining:
                    break
        return publish_seconds, time.perf_counter() - started_at


async def measure_nats(address: str, events: int) -> tuple[float, float]:
    connection = await nats.connect(address if "://" in address else f"nats://{address}")
    stream = connection.jetstream()
    started_at = time.perf_counter()
    receipts = [await stream.publish_async("bench", PAYLOAD) for _ in range(events)]
    for receipt in receipts:
        await receipt
    publish_seconds = time.perf_counter() - started_at
    receipts.clear()

    started_at = time.perf_counter()
    subscription = await stream.pull_subscribe("bench", durable="bench")
    remaining = events
    while remaining:
        messages = await subscription.fetch(min(remaining, PREFETCH), timeout=30)
        remaining -= len(messages)
        for message in messages[:-1]:
            await message.ack()
        await (messages[-1].ack() if remaining else messages[-1].ack_sync(timeout=30))
    consume_seconds = time.perf_counter() - started_at
    await connection.close()
    return publish_seconds, consume_seconds


def main() -> None:
    system, address, count = sys.argv[1:]
    events = int(count)
    measure = {"weft": measure_weft, "nats": measure_nats}[system]
    publish_seconds, consume_seconds = asyncio.run(measure(address, events))
    print(
        json.dumps({"publish_per_s": round(events / publish_seconds), "consume_per_s": round(events / consume_seconds)})
    )


if __name__ == "__main__":
    main()
