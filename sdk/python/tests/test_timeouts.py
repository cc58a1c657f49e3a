"""Handlers that exceed their timeout, and the acks of fast ones."""

import asyncio
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import weft
import weft.blocking
from weft import _consumer, _subscription
from weft._consumer_state import ConsumerState
from weft.testing import DevCluster


def test_a_hung_thread_is_reported_and_replaced(
    blocking_client: weft.blocking.Client, caplog: pytest.LogCaptureFixture
) -> None:
    started: queue.SimpleQueue[tuple[str, int]] = queue.SimpleQueue()
    may_return = threading.Event()

    def convert(job: weft.blocking.Delivery) -> None:
        started.put((job.text, job.attempt))
        if job.text == "hangs":
            may_return.wait(120)

    blocking_client.create_topic("hung", partitions=1)
    blocking_client.create_group("hung", "work", backoff=0.01, max_deliveries=1000)
    blocking_client.publish("hung", "hangs")
    with ThreadPoolExecutor() as threads, blocking_client.consume("hung", "work", timeout=0.5) as consumer:
        threads.submit(consumer.run, convert)
        assert started.get(timeout=60) == ("hangs", 1)
        for _ in range(3):
            blocking_client.publish("hung", "quick", ack="handled")
            assert started.get(timeout=60)[0] == "quick"
        may_return.set()
        text, attempt = started.get(timeout=60)
        # Each timeout until the handler returned has used an attempt.
        assert text == "hangs" and attempt >= 2
    assert "timed out after 0.5 s on hung/0/0\nStack" in caplog.text
    assert "may_return.wait(120)" in caplog.text


def test_a_job_that_hangs_its_only_worker_is_dead_lettered_and_frees_its_key(
    blocking_client: weft.blocking.Client,
) -> None:
    started: list[str] = []
    may_return = threading.Event()

    def convert(job: weft.blocking.Delivery) -> None:
        started.append(job.text)
        if job.text == "hangs":
            may_return.wait(120)

    blocking_client.create_topic("lone-worker", partitions=1)
    blocking_client.create_group("lone-worker", "work", backoff=0.01, max_deliveries=3)
    with ThreadPoolExecutor() as threads, blocking_client.consume("lone-worker", "work", timeout=1) as consumer:
        threads.submit(consumer.run, convert)
        try:
            handled = blocking_client.publish("lone-worker", "hangs", key="a", ack="handled").handled
            assert [(job.outcome, job.reason) for job in handled] == [("PARKED", "an earlier attempt is still running")]
            blocking_client.publish("lone-worker", "next", key="a", ack="handled")
            assert started == ["hangs", "next"]
        finally:
            may_return.set()


async def test_the_reason_of_a_timeout_has_the_handlers_location(cluster: DevCluster) -> None:
    async def fetch(job: weft.Delivery) -> None:
        await asyncio.sleep(120)

    async with weft.connect(cluster.servers, **cluster.options) as client:
        await client.create_topic("slow", partitions=1)
        await client.create_group("slow", "work", max_deliveries=1)
        await client.create_topic("slow.work.parked", partitions=1)
        async with client.consume("slow", "work", timeout=0.1) as consumer:
            running = asyncio.create_task(consumer.run(fetch))
            await client.publish("slow", "", ack="handled")
        await running
        parked = await client.observe("slow.work.parked", start="earliest").receive(60)
    line = fetch.__code__.co_firstlineno + 1
    assert parked.headers["weft-reason"] == f"the handler timed out after 0.1 s (test_timeouts.py:{line} in fetch)"


def test_too_many_hung_threads_end_the_consumer(
    blocking_client: weft.blocking.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_consumer, "CANCELLATION_GRACE_S", 0.0)
    may_return = threading.Event()
    blocking_client.create_topic("all-hung", partitions=1)
    for _ in range(30):
        blocking_client.send("all-hung", "")
    with pytest.raises(weft.WeftError, match=r"DEADLINE: \d+ handlers have not returned"):
        blocking_client.consume("all-hung", "work", concurrency=4, timeout=0.05).run(lambda _: may_return.wait(120))
    may_return.set()


def test_the_acks_of_a_blocking_handler_share_frames(
    blocking_client: weft.blocking.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    ack_frames = []
    take_frames = ConsumerState.take_frames

    def record_frames(state: ConsumerState) -> list[Any]:
        frames = take_frames(state)
        ack_frames.extend(frame for frame in frames if frame.HasField("ack"))
        return frames

    monkeypatch.setattr(ConsumerState, "take_frames", record_frames)
    # With this, the result does not depend on the machine's speed.
    monkeypatch.setattr(_subscription, "ACK_INTERVAL_S", 60.0)
    blocking_client.create_topic("fast", partitions=1)
    for _ in range(1000):
        blocking_client.send("fast", "")
    blocking_client.flush()
    consumer = blocking_client.consume("fast", "work")
    consumer.run(lambda job: job.offset == 999 and consumer.close())
    assert 0 < len(ack_frames) < 500


def test_a_thread_that_takes_jobs_directly_settles_each_by_its_own_outcome(
    blocking_client: weft.blocking.Client,
) -> None:
    runs: list[tuple[int, int]] = []

    def work(job: weft.blocking.Delivery) -> None:
        runs.append((job.offset, job.attempt))
        if len(runs) == 1100:
            consumer.close()
        if job.offset % 10 == 0 and job.attempt == 1:
            raise ValueError

    blocking_client.create_topic("direct", partitions=1)
    blocking_client.create_group("direct", "work", backoff=0.01)
    for _ in range(1000):
        blocking_client.send("direct", "")
    consumer = blocking_client.consume("direct", "work")
    consumer.run(work)
    assert sorted(runs) == sorted([(n, 1) for n in range(1000)] + [(n, 2) for n in range(0, 1000, 10)])
    assert blocking_client.describe_group("direct", "work").cursors[0].lag == 0
