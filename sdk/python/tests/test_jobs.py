"""Slow jobs: the prefetch window, attempts, reasons, group settings and SIGTERM."""

import asyncio
import signal
import subprocess
import sys
import textwrap
import time
from types import SimpleNamespace

import pytest

import weft
import weft.blocking
from weft._consumer_state import ConsumerState
from weft._delivery import describe_failure
from weft._prefetch import TURN_S, Prefetch
from weft.blocking._subscribers import _HandlerThreads
from weft.testing import DevCluster, FakeDelivery
from weft.v1.events_pb2 import JOB_STATE_DONE, JOB_STATE_WAITING, DeliveryFrame
from weft.v1.schedules_pb2 import TICKET_STATE_CANCELLED, TICKET_STATE_WAITING


def connect(cluster):
    return weft.connect(cluster.servers, **cluster.options)


@pytest.mark.parametrize(("seconds", "low", "high"), [(0.0001, 256, 256), (0.01, 5, 10), (0.2, 0, 0)])
def test_prefetches_about_100_ms_of_work(seconds, low, high):
    prefetch = Prefetch(256)
    for _ in range(1000):
        prefetch.on_finished(1, seconds, 1)
    assert low <= prefetch.spare("jobs", 0, 0.0) <= high
    prefetch.on_overdue({"jobs"}, 0)
    assert prefetch.spare("jobs", 0, 0.0) == 0


def test_a_short_stall_does_not_shrink_a_large_window():
    prefetch = Prefetch(256)
    for seconds in [0.00001] * 300 + [0.02]:
        prefetch.on_finished(1, seconds, 1)
    assert prefetch.ahead == 256


def test_a_topic_whose_deliveries_were_released_is_asked_first():
    prefetch = Prefetch(256)
    prefetch.on_overdue({"slow"}, 0)
    assert [prefetch.spare(topic, 1, 5.0) for topic in ("fast", "slow")] == [0, 1]
    assert [prefetch.spare(topic, 1, 5.0 + TURN_S) for topic in ("fast", "slow")] == [1, 1]


def test_a_later_topic_is_asked_only_while_earlier_ones_leave_a_handler_idle():
    prefetch = Prefetch(256, ["high", "normal", "low"])
    for topic in ("normal", "low"):
        prefetch.on_arrived(topic)
        prefetch.on_started(topic)
    assert [prefetch.spare(topic, 1, 5.0) for topic in prefetch.ranks] == [1, 1, 0]
    assert prefetch.spare("low", 1, 5.0 + TURN_S) == 1


async def test_a_fake_delivery_records_its_first_settlement():
    order = FakeDelivery("one espresso", key="customer-7")
    await order.ack("billed", publish=weft.Output("invoices", order.text, key=order.key))
    order.nack()
    assert (order.outcome, order.result) == ("acked", b"billed")
    assert [(each.topic, each.key, each.text) for each in order.outputs] == [("invoices", b"customer-7", order.text)]

    retried = FakeDelivery(attempt=2)
    retried.as_blocking().nack(1.5, "sold out")
    assert (retried.outcome, retried.delay, retried.reason, retried.attempt) == ("nacked", 1.5, "sold out", 2)

    early = FakeDelivery()
    early.as_blocking().postpone(60)
    assert (early.outcome, early.delay) == ("postponed", 60)


@pytest.mark.parametrize("method", ["nack", "postpone"])
@pytest.mark.parametrize("is_blocking", [False, True])
def test_a_delay_is_kept_up_to_49_days_and_rejected_above(method: str, is_blocking: bool) -> None:
    job = FakeDelivery()
    settle = getattr(job.as_blocking() if is_blocking else job, method)
    with pytest.raises(weft.WeftError, match="INVALID_ARGUMENT"):
        settle(2**32 / 1000)
    settle((2**32 - 1) / 1000)
    assert job.delay == (2**32 - 1) / 1000


def test_a_deletion_without_a_callback_is_dead_lettered_even_if_empty_data_decodes():
    deletion = FakeDelivery(key="tea", type="weft.tombstone")
    with pytest.raises(weft.WeftError):
        weft.typed_handler(weft.ProtobufSerializer(DeliveryFrame), lambda value, delivery: None)(deletion)
    assert deletion.outcome == "parked" and "on_delete" in deletion.reason


async def test_a_worker_survives_an_exception_that_cannot_be_printed(cluster):
    class UnprintableError(Exception):
        def __str__(self):
            raise AttributeError("code")

    def fail_once(delivery):
        if delivery.attempt == 1:
            raise UnprintableError

    assert describe_failure(UnprintableError()) == "UnprintableError: <str() raised AttributeError>"
    async with connect(cluster) as client:
        await client.create_topic("unprintable", partitions=1)
        async with client.consume("unprintable", "billing") as consumer:
            running = asyncio.create_task(consumer.run(fail_once))
            receipt = await client.publish("unprintable", "", ack="handled")
        await running
    assert [each.outcome for each in receipt.handled] == ["ACKED"]


async def test_a_handlers_result_replies_to_a_request_once(cluster):
    async with connect(cluster) as client:
        await client.create_topic("quotes", partitions=1)

        async def quote(request):
            if request.text == "explicit":
                await client.reply(request, "replied")
            return "returned"

        async with client.consume("quotes", "pricing") as consumer:
            running = asyncio.create_task(consumer.run(quote))
            await client.publish("quotes", "", ack="handled")
            assert (await client.request("quotes", "implicit", timeout=60)).text == "returned"
            replies = await client.request_many("quotes", "explicit", count=2, timeout=1)
            assert "returned" not in [reply.text for reply in replies]
        await running


def test_a_reason_has_the_type_and_keeps_its_location():
    def charge(card):
        return {}[card]

    for card, start in [("card", "KeyError: 'card' ("), ("é" * 2000, "KeyError: 'éé")]:
        with pytest.raises(KeyError) as raised:
            charge(card)
        reason = describe_failure(raised.value)
        assert reason.startswith(start)
        assert reason.endswith(f" (test_jobs.py:{charge.__code__.co_firstlineno + 1} in charge)")
        assert len(reason.encode()) <= 1024


@pytest.mark.parametrize("method", ["json", "ack"])
def test_a_reason_has_the_location_in_the_application_not_in_a_library(method):
    def charge(order):
        return order.json() if method == "json" else order.ack(bytes(5000))

    with pytest.raises((ValueError, weft.WeftError)) as raised:
        charge(FakeDelivery("not JSON"))
    assert describe_failure(raised.value).endswith(f" (test_jobs.py:{charge.__code__.co_firstlineno + 1} in charge)")


def test_a_delayed_event_is_cancelled_by_its_ticket(blocking_client):
    blocking_client.create_topic("reminders", partitions=4)
    kept, cancelled = [blocking_client.publish("reminders", "", key="booking-7", delay=3600) for _ in range(2)]
    for _ in range(2):
        ticket = blocking_client.cancel_ticket("reminders", cancelled.partition, cancelled.ticket)
        assert ticket.state == TICKET_STATE_CANCELLED
    # The receipt of an event without a delay has no ticket, which must not select ticket 0.
    with pytest.raises(weft.WeftError, match="has no ticket"):
        blocking_client.cancel_ticket("reminders", kept.partition, None)
    assert blocking_client.describe_ticket("reminders", kept.partition, kept.ticket).state == TICKET_STATE_WAITING
    with pytest.raises(weft.WeftError) as raised:
        blocking_client.describe_ticket("reminders", kept.partition, 1000)
    assert raised.value.code is weft.ErrorCode.NOT_FOUND


def test_a_delayed_event_is_replaced_and_cancelled_by_its_id(blocking_client):
    def remind(text, delay):
        return blocking_client.publish("carts", text, replace=True, id="cart-7", source="shop", delay=delay)

    blocking_client.create_topic("carts", partitions=4, dedup_window=60)
    remind("first", 3600)
    second = remind("second", 7200)
    assert [(each.id, each.ticket) for each in blocking_client.list_delayed("carts").events] == [
        ("cart-7", second.ticket)
    ]
    assert not blocking_client.cancel_delayed("carts", "cart-7")
    assert blocking_client.cancel_delayed("carts", "cart-7", source="shop")

    remind("third", 3600)
    remind("now", 0)
    assert blocking_client.observe("carts", start="earliest").receive(30).text == "now"
    assert not blocking_client.list_delayed("carts").events


def test_a_groups_limits_are_set_and_one_that_differs_is_reported(blocking_client, caplog):
    def limits(group):
        settings = group.settings
        return settings.max_concurrent, settings.rate_limit, settings.rate_period_ms, settings.fair_header

    blocking_client.create_topic("limited", partitions=1)
    declared = {"max_concurrent": 4, "rate_limit": 100, "rate_period": 60, "fair_header": "tenant"}
    assert limits(blocking_client.create_group("limited", "billing", **declared)) == (4, 100, 60_000, "tenant")
    assert limits(blocking_client.configure_group("limited", "billing", max_concurrent=0)) == (0, 100, 60_000, "tenant")
    assert "declared" not in caplog.text

    blocking_client.create_group("limited", "billing", exist_ok=True, **declared)
    assert caplog.text.count("declared") == 1
    assert "group billing of topic limited has max_concurrent 0, not the declared 4" in caplog.text


def test_a_topic_is_created_with_acked_retention(blocking_client: weft.blocking.Client) -> None:
    assert blocking_client.create_topic("queue", retention_acked=True).retention.acked


def test_a_blocking_client_follows_a_job(blocking_client: weft.blocking.Client) -> None:
    blocking_client.create_topic("reports", partitions=1)
    blocking_client.create_group("reports", "work", keep_results=60)
    job = blocking_client.job("reports", "work", blocking_client.publish("reports", "", id="report-7"))
    assert job.wait(0.05).state == JOB_STATE_WAITING
    with blocking_client.consume("reports", "work") as consumer:
        consumer.receive(60).ack("12 pages")
    assert job.wait().result == b"12 pages"
    assert blocking_client.job_with_id("reports", "work", "report-7").cancel().state == JOB_STATE_DONE


@pytest.mark.parametrize(
    ("name", "result"), [("large-result", "x" * 5000), ("dict-result", {"pages": 12})], ids=["large", "dict"]
)
async def test_a_result_that_cannot_be_kept_dead_letters_its_job(
    cluster: DevCluster, name: str, result: object
) -> None:
    async with connect(cluster) as client:
        await client.create_topic(name, partitions=1)
        await client.create_group(name, "work", keep_results=60)
        async with client.consume(name, "work") as consumer:
            running = asyncio.create_task(consumer.run(lambda _: result))
            (handled,) = (await client.publish(name, "", ack="handled")).handled
        await running
    assert handled.outcome == "PARKED" and "result cannot be kept" in handled.reason


def test_a_groups_backoff_is_set_and_changed(blocking_client):
    blocking_client.create_topic("backoff", partitions=1)
    settings = blocking_client.create_group("backoff", "billing", backoff=1, backoff_max=60).settings
    assert (settings.backoff_first_ms, settings.backoff_max_ms) == (1000, 60_000)
    settings = blocking_client.configure_group("backoff", "billing", backoff=2.5).settings
    assert (settings.backoff_first_ms, settings.backoff_max_ms) == (2500, 60_000)


async def test_a_loop_that_collects_a_batch_gets_it(cluster):
    async with connect(cluster) as client:
        await client.create_topic("collected", partitions=4)
        await asyncio.gather(*[await client.send("collected", "", key=str(number)) for number in range(200)])
        async with client.consume("collected", "billing") as consumer:
            batch = [await consumer.receive(60) for _ in range(200)]
            await asyncio.gather(*[delivery.ack() for delivery in batch])


async def test_a_loop_that_raises_fails_only_its_own_event(cluster):
    async with connect(cluster) as client:
        await client.create_topic("raising", partitions=1)
        await client.create_group("raising", "billing", max_deliveries=1)
        await client.create_topic("raising.billing.parked", partitions=1)
        for text in ("bad", "1", "1", "1"):
            await client.publish("raising", text)
        with pytest.raises(ValueError, match="bad"):
            async with client.consume("raising", "billing") as consumer:
                async for delivery in consumer:
                    int(delivery.text)
        parked = await client.observe("raising.billing.parked", start="earliest").receive(60)
        assert parked.headers["weft-reason"].startswith("ValueError: invalid literal")

        async with client.consume("raising", "billing") as consumer:
            for _ in range(3):
                delivery = await consumer.receive(60)
                assert (delivery.text, delivery.attempt) == ("1", 1)
                delivery.ack()


async def test_a_filter_that_differs_is_reported_or_applied(cluster, caplog):
    async with connect(cluster) as client:
        await client.create_topic("filtered", partitions=1)
        await client.create_group("filtered", "shipping", filter="type = placed")
        with pytest.raises(weft.WeftError, match="FAILED_PRECONDITION"):
            async with client.consume("filtered", "shipping", filter="type = paid"):
                pass
        both = "type in (paid, placed)"
        for declared in (both, "type = placed"):
            async with client.consume("filtered", "shipping", filter=declared, update_group=True):
                assert (await client.describe_group("filtered", "shipping")).group.settings.filter == both
        async with client.consume("filtered", "shipping", filter="type = placed"):
            assert sum("filter" in message for message in caplog.messages) == 1


@pytest.mark.parametrize("is_replayed", [False, True])
def test_the_ack_of_a_job_that_blocked_the_loop_applies_to_its_redelivery(is_replayed, caplog):
    def deliver(attempt, dispatch):
        frame = DeliveryFrame(deliveries=[{"epoch": 1, "dispatch": dispatch, "attempt": attempt}])
        return state.on_deliveries(frame, 0.0)

    state = ConsumerState("jobs", lambda: None, lambda _: None)
    (job,) = deliver(1, 1)
    job._started_at = time.monotonic() - 45
    state.late_acks.tick(job._started_at)
    job.ack("done")
    state.take_frames()
    assert "holds the GIL" in caplog.text

    if not is_replayed:
        # The group's delivery also restarts when its only consumer is lost.
        state.on_stream_lost()
        state.take_frames()
    assert len(deliver(2, 2)) == is_replayed
    assert [frame.ack.result for frame in state.take_frames()] == ([] if is_replayed else [b"done"])


WORKER = """
import asyncio, os, signal, sys, threading, time, weft, weft.blocking
topic = sys.argv[1]

def work(job):
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(0.2)
    print("finished", job.text, flush=True)

async def run_in_background():
    async with weft.connect(timeout=60) as client:
        worker = asyncio.create_task(client.consume(topic, "work").run(lambda job: asyncio.to_thread(work, job)))
        await asyncio.sleep(120)

def run_on_thread(run):
    thread = threading.Thread(target=run, args=[work])
    thread.start()
    thread.join()
"""
WORKERS = {
    "handler": "weft.blocking.connect(timeout=60).consume(topic, 'work').run(work)",
    "thread": "run_on_thread(weft.blocking.connect(timeout=60).consume(topic, 'work').run)",
    "task": "asyncio.run(run_in_background())",
    "loop": "for job in weft.blocking.connect(timeout=60).consume(topic, 'work'): work(job); job.ack()",
}


@pytest.mark.parametrize("kind", WORKERS)
def test_sigterm_ends_a_worker_after_its_job(blocking_client, kind):
    topic = f"terminated-{kind}"
    blocking_client.create_topic(topic, partitions=1)
    for text in ("first", "second"):
        blocking_client.publish(topic, text)
    program = textwrap.dedent(WORKER) + WORKERS[kind] + "\nprint('continued')"
    command = [sys.executable, "-c", program, topic]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stdout) == (-signal.SIGTERM, "finished first\n")
    with blocking_client.consume(topic, "work") as consumer:
        delivery = consumer.receive(60)
        assert (delivery.text, delivery.attempt) == ("second", 1)


def run_worker(client, topic, program):
    client.create_topic(topic, partitions=1)
    client.publish(topic, "first")
    command = [sys.executable, "-c", WORKER + "client = weft.blocking.connect(timeout=60)\n" + program, topic]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize(("timeout", "finishes"), [("weft._sigterm.DefaultTimeout(0)", True), ("0", False)])
def test_after_sigterm_only_an_explicit_close_timeout_interrupts_a_job(blocking_client, timeout, finishes):
    assert isinstance(weft.blocking.Client.close.__defaults__[0], weft._sigterm.DefaultTimeout)
    program = f"""
signal.signal(signal.SIGTERM, lambda *_: client.close({timeout}))
client.consume(topic, "work").run(lambda job: (work(job), {finishes} or time.sleep(120)))"""
    ended = run_worker(blocking_client, f"closed-{finishes}", program)
    assert (ended.returncode, "will run again" in ended.stderr) == (0, not finishes), ended.stderr
    (cursor,) = blocking_client.describe_group(f"closed-{finishes}", "work").cursors
    assert cursor.lag == (0 if finishes else 1)


@pytest.mark.parametrize("checks_staleness", [False, True])
async def test_a_stale_job_on_a_thread_counts_as_finished_unless_it_may_have_given_up(checks_staleness):
    def deliver(attempt):
        return state.on_deliveries(DeliveryFrame(deliveries=[{"epoch": 1, "attempt": attempt}]), 0.0)

    def work(delivery):
        assert not checks_staleness or delivery.stale

    state = ConsumerState("jobs", lambda: None, lambda _: None)
    (job,) = deliver(1)
    job._started_at = time.monotonic() - 45
    state.late_acks.tick(job._started_at)
    state.abandon()
    pool = _HandlerThreads(
        SimpleNamespace(post=asyncio.get_running_loop().call_soon_threadsafe), work, 1, lambda _: None
    )
    handling = asyncio.create_task(pool.handle(job))
    await asyncio.sleep(0)
    handling.cancel()
    await asyncio.wait([handling])
    pool.stop()
    assert len(deliver(2)) == checks_staleness


def test_a_worker_ends_if_another_thread_receives_sigterm(blocking_client):
    program = """
def signal_own_thread(job):
    time.sleep(0.5)
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

client.consume(topic, "work").run(signal_own_thread)"""
    assert run_worker(blocking_client, "signalled-thread", program).returncode == -signal.SIGTERM


def test_a_consumer_that_cannot_handle_sigterm_warns(blocking_client):
    program = "run_on_thread(lambda work: client.consume(topic, 'work').run(work))"
    assert "SIGTERM will interrupt running jobs" in run_worker(blocking_client, "unprotected", program).stderr


def test_the_applications_sigterm_handler_stays_in_place(blocking_client):
    blocking_client.create_topic("own-handler", partitions=1)
    blocking_client.publish("own-handler", "")
    previous = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        for _ in blocking_client.consume("own-handler", "work"):
            assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN
            break
    finally:
        signal.signal(signal.SIGTERM, previous)
