import asyncio
import itertools
import time

import pytest

from weft._consumer_state import ConsumerState
from weft._delivery_queue import DeliveryQueue
from weft._dispatch import BatchLimits, WorkerPool
from weft._errors import WeftError
from weft.v1 import errors_pb2, events_pb2


def new_state(on_stale=lambda _: None):
    return ConsumerState("orders", lambda: None, on_stale)


def deliver(state, *offsets, epoch=1, dispatch=1, attempt=1, now=0.0, key=b""):
    event = events_pb2.Event(key=key).SerializeToString()
    entries = [
        events_pb2.Delivery(offset=offset, epoch=epoch, dispatch=dispatch, attempt=attempt, event=event)
        for offset in offsets
    ]
    return state.on_deliveries(events_pb2.DeliveryFrame(deliveries=entries), now)


def span(first, last, epoch=1):
    return events_pb2.OffsetRange(epoch=epoch, dispatch=1, first=first, last=last)


def spans(frame):
    return [(span.first, span.last) for span in frame.ranges]


def test_merges_acks_and_sends_results_separately():
    state = new_state()
    for delivery in deliver(state, 3, 1, 2, 7, 4):
        delivery.ack("done" if delivery.offset == 4 else b"")
        delivery.nack()
    plain, with_result = (frame.ack for frame in state.take_frames())
    assert spans(plain) == [(1, 3), (7, 7)]
    assert (spans(with_result), with_result.result) == ([(4, 4)], b"done")


async def test_resends_unconfirmed_acks_and_reports_refusals():
    state = new_state()
    accepted, refused = (delivery.ack() for delivery in deliver(state, 1, 2))
    state.take_frames()
    state.on_stream_lost()
    [frame] = state.take_frames()
    assert spans(frame.ack) == [(1, 2)]

    error = errors_pb2.Error(code=errors_pb2.ERROR_CODE_STALE_EPOCH)
    refusal = events_pb2.AckRefusal(range=events_pb2.OffsetRange(epoch=1, dispatch=1, first=2, last=2), error=error)
    state.on_ack_answer(events_pb2.AckAnswer(request_id=frame.ack.request_id, refused=[refusal]))
    await accepted
    with pytest.raises(WeftError, match="STALE_EPOCH"):
        await refused
    assert not state.has_unconfirmed_acks()


async def test_the_refusal_of_a_late_ack_does_not_apply_to_the_redelivery():
    state = new_state()
    late = deliver(state, 1)[0].ack()
    current = deliver(state, 1, epoch=2)[0].ack()
    [frame] = state.take_frames()

    error = errors_pb2.Error(code=errors_pb2.ERROR_CODE_STALE_EPOCH)
    refusal = events_pb2.AckRefusal(range=frame.ack.ranges[0], error=error)
    state.on_ack_answer(events_pb2.AckAnswer(request_id=frame.ack.request_id, refused=[refusal]))
    with pytest.raises(WeftError, match="STALE_EPOCH"):
        await late
    await current


@pytest.mark.parametrize(
    "invalidate",
    [
        lambda state: state.abandon(),
        lambda state: state.on_epoch(events_pb2.EpochFrame(epoch=1, dispatch=1)),
        lambda state: state.on_epoch(events_pb2.EpochFrame(epoch=2, kept=[span(1, 1, epoch=2)])),
        lambda state: deliver(state, 9, dispatch=2),
        lambda state: deliver(state, 1, attempt=2),
    ],
)
def test_stale_delivery_is_not_settled(invalidate):
    reported = []
    state = new_state(reported.extend)
    [delivery] = deliver(state, 1)
    delivery._started_at = 0.0
    invalidate(state)
    assert reported == [delivery]
    delivery.ack()
    delivery.nack()
    assert state.take_frames() == []


def test_claims_started_deliveries_and_settles_them_in_their_own_epoch():
    state = new_state()
    acked, nacked, running, waiting = deliver(state, 1, 2, 3, 4)
    running._started_at = nacked._started_at = 0.0
    acked.ack()
    state.take_frames()
    state.on_stream_lost()
    nacked.nack()
    assert (waiting.stale, running.stale) == (True, False)
    assert state.claims() == [span(1, 3)]

    state.on_epoch(events_pb2.EpochFrame(epoch=2, dispatch=1, kept=[span(1, 3)]))
    deliver(state, 4, epoch=2)
    running.ack()
    acks, nacks = state.take_frames()
    assert (list(acks.ack.ranges), list(nacks.nack.ranges)) == ([span(1, 1), span(3, 3)], [span(2, 2)])


def test_the_nack_of_a_claimed_delivery_is_dropped_unless_it_was_kept():
    state = new_state()
    [failed] = deliver(state, 1)
    failed._started_at = 0.0
    state.on_stream_lost()
    failed.nack()
    assert state.take_frames() == []
    state.on_epoch(events_pb2.EpochFrame(epoch=1))
    assert state.take_frames() == []


def test_releases_overdue_deliveries_except_those_of_an_idle_handlers_batch():
    queue = DeliveryQueue()
    queue.attach_handlers(1, 2)
    deliveries = deliver(new_state(), 1, 2, 3, now=10.0)
    queue.add(deliveries)
    assert (queue.release_at(), queue.remove_overdue(10.9)) == (11.0, [])
    assert queue.remove_overdue(11.0) == deliveries[2:]
    queue.running_count = 1
    assert queue.remove_overdue(11.0) == deliveries[:2]


def test_ignores_deliveries_of_an_older_epoch():
    state = new_state()
    state.on_epoch(events_pb2.EpochFrame(epoch=2))
    assert deliver(state, 1, epoch=1) == []


def test_extends_unsettled_deliveries_and_releases_unstarted_ones():
    state = new_state()
    queue = DeliveryQueue()
    queue.add(deliver(state, 1, 2, 3))
    queue.take(5.0).ack()
    queue.take(5.0)
    state.extend()
    assert spans(state.take_frames()[0].extend) == [(2, 3)]
    state.release_unstarted()
    [frame] = state.take_frames()
    assert (spans(frame.nack), frame.nack.release) == ([(3, 3)], True)


async def test_batch_is_cancelled_only_when_all_of_it_is_stale():
    queue = DeliveryQueue()
    state = new_state(queue.on_stale)
    calls = asyncio.Queue()

    async def handle(batch):
        calls.put_nowait(asyncio.current_task())
        await asyncio.Future()

    WorkerPool(queue, handle, 1, BatchLimits(2, 3600))
    queue.add(deliver(state, 1, 2, now=time.monotonic()))
    worker = await calls.get()
    deliver(state, 1, attempt=2)
    assert not (await asyncio.wait([worker], timeout=0.01))[0]
    queue.stop()
    state.abandon()
    await asyncio.wait([worker])


async def test_blocking_handlers_leave_turns_for_extensions(monkeypatch):
    now = 100.0
    monkeypatch.setattr("weft._delivery_queue.time", type("Clock", (), {"monotonic": lambda: now}))
    queue = DeliveryQueue()
    turns = 0
    starts = []

    def handle(delivery):
        nonlocal now
        now += 1
        starts.append(turns)

    pool = WorkerPool(queue, handle, 3)
    queue.add(deliver(new_state(), *range(6)))
    while len(starts) < 6:
        turns += 1
        await asyncio.sleep(0)
    assert all(later - earlier >= 4 for earlier, later in itertools.pairwise(starts))
    queue.stop()
    await asyncio.wait(pool.workers)


async def test_a_hung_handler_blocks_only_its_event_and_fails_it_once_per_timeout() -> None:
    queue = DeliveryQueue()
    state = new_state(queue.on_stale)
    [hung] = deliver(state, 1, key=b"a")
    hung._handler_call = (asyncio.create_task(asyncio.sleep(0)), [hung])
    before = time.monotonic()
    redelivery, successor = deliver(state, 1, 2, attempt=2, key=b"a")
    after = time.monotonic()
    queue.add([redelivery, successor])
    assert queue.take(after) is None
    assert queue.remove_hung_redeliveries(after + 61, 60) == []

    queue.on_hung([hung])
    assert queue.take(after) is successor
    assert queue.remove_hung_redeliveries(before + 59, 60) == []
    assert queue.remove_hung_redeliveries(after + 61, 60) == [redelivery]
    queue.add(third := deliver(state, 1, attempt=3, key=b"a"))
    assert queue.remove_hung_redeliveries(after + 120, 60) == []
    assert queue.remove_hung_redeliveries(after + 122, 60) == third

    queue.add(fourth := deliver(state, 1, attempt=4, key=b"a"))
    assert queue.take(after) is None
    queue.on_stale_handler_end([hung])
    assert [queue.take(after)] == fourth


async def test_key_waits_for_its_cancelled_handler():
    queue = DeliveryQueue()
    state = new_state(queue.on_stale)
    steps = asyncio.Queue()
    cleaned_up = asyncio.Event()

    async def handle(delivery):
        steps.put_nowait((delivery.key, delivery.attempt))
        if (delivery.key, delivery.attempt) == (b"slow", 1):
            try:
                await asyncio.Future()
            finally:
                await cleaned_up.wait()
        raise ValueError("no coffee")

    pool = WorkerPool(queue, handle, 2)
    queue.add(deliver(state, 1, key=b"slow"))
    assert await steps.get() == (b"slow", 1)
    queue.add(deliver(state, 1, attempt=2, key=b"slow") + deliver(state, 2, key=b"other"))
    assert await steps.get() == (b"other", 1)
    assert steps.empty()
    cleaned_up.set()
    assert await steps.get() == (b"slow", 2)

    [frame] = state.take_frames()
    assert spans(frame.nack) == [(1, 2)]
    assert frame.nack.reason.startswith("ValueError: no coffee (test_consumer_state.py:")
    queue.stop()
    await asyncio.wait(pool.workers)


@pytest.mark.parametrize("turns", range(4))
async def test_a_cancelled_receive_loses_neither_the_cancellation_nor_the_delivery(turns):
    queue = DeliveryQueue()
    receiving = asyncio.ensure_future(queue.next(60))
    with pytest.raises(TimeoutError):
        await queue.next(0.01)
    [delivery] = deliver(new_state(), 1)
    queue.add([delivery])
    for _ in range(turns):
        await asyncio.sleep(0)

    was_running = receiving.cancel()
    await asyncio.wait([receiving])
    assert receiving.cancelled() == was_running
    assert (await queue.next(0) if was_running else receiving.result()) is delivery
