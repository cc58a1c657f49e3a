import asyncio
from types import SimpleNamespace

import pytest
from test_consumer_state import deliver, new_state

from weft import Output, WeftError, blocking
from weft._delivery_queue import DeliveryQueue
from weft._dispatch import WorkerPool
from weft.testing import FakeDelivery
from weft.v1 import errors_pb2, events_pb2


def offsets(frame):
    return [ack.ranges[0].first for ack in frame.ack_publish.acks]


def answer(state, frame, **refusals):
    """Responds to a frame. Each keyword is an error code, with the offset and the retry class of its refusal."""
    refused = [
        events_pb2.AckRefusal(
            range=events_pb2.OffsetRange(epoch=1, dispatch=1, first=offset, last=offset),
            error=errors_pb2.Error(code=f"ERROR_CODE_{code}", retry=f"RETRY_{retry}", message="scripted"),
        )
        for code, (offset, retry) in refusals.items()
    ]
    state.on_ack_answer(events_pb2.AckAnswer(request_id=frame.ack_publish.request_id, refused=refused))


async def codes(confirmations):
    return [error and error.code for error in await asyncio.gather(*confirmations, return_exceptions=True)]


async def test_retries_transient_refusals_and_nacks_rejected_outputs(monkeypatch):
    monkeypatch.setattr("weft._outputs.backoff", lambda *_: 0)
    state = new_state()
    acks = [each.ack(publish=[Output("invoices", "data")]) for each in deliver(state, 0, 1, 2, 3)]
    [frame] = state.take_frames()
    answer(state, frame, OVERLOADED=(1, "SAME"), UNKNOWN_TOPIC=(2, "NEVER"), STALE_EPOCH=(3, "NEVER"))
    retry, nack = state.take_frames()
    assert (offsets(retry), retry.ack_publish.acks[0].outputs[0].topic) == ([1], "invoices")
    assert ([span.first for span in nack.nack.ranges], nack.nack.reason) == ([2], "outputs were rejected: scripted")
    assert state.has_unconfirmed_acks()
    answer(state, retry)
    assert await codes(acks) == [None, None, "UNKNOWN_TOPIC", "STALE_EPOCH"]


async def test_a_refusal_after_a_lost_stream_is_an_unknown_outcome():
    state = new_state()
    ack = deliver(state, 0)[0].ack(publish=Output("invoices", "data"))
    state.take_frames()
    state.on_stream_lost()
    [frame] = state.take_frames()
    answer(state, frame, FAILED_PRECONDITION=(0, "NEVER"))
    assert (await codes([ack]), state.take_frames()) == (["OUTCOME_UNKNOWN"], [])


async def test_the_acks_of_two_deliveries_of_one_event_have_separate_outcomes():
    state = new_state()
    acks = [deliver(state, 0, attempt=attempt)[0].ack(publish=Output("invoices", "data")) for attempt in (1, 2)]
    first, second = state.take_frames()
    answer(state, first)
    answer(state, second, FAILED_PRECONDITION=(0, "NEVER"))
    assert await codes(acks) == [None, "FAILED_PRECONDITION"]


@pytest.mark.parametrize("first", ["ack", "nack", "park"])
@pytest.mark.parametrize("dropped", [{"publish": Output("invoices", "data")}, {"result": "billed"}])
def test_a_settled_delivery_rejects_outputs_and_results(first, dropped):
    current, stale, wrapped = deliver(new_state(), 0, 1, 2)
    stale.stale = True
    busy_loop = SimpleNamespace(post=lambda action: None)
    fakes = (FakeDelivery(), FakeDelivery().as_blocking())
    for delivery in (current, stale, blocking.Delivery(busy_loop, wrapped), *fakes):
        getattr(delivery, first)()
        with pytest.raises(WeftError, match="INVALID_ARGUMENT: the delivery is already settled"):
            delivery.ack(**dropped)
        delivery.ack()


def test_limits_acks_and_frames():
    state = new_state()
    deliveries = deliver(state, *range(10))
    for oversized in ([Output("invoices", "")] * 1001, [Output("invoices", bytes(4 << 20))]):
        with pytest.raises(WeftError, match="TOO_LARGE"):
            deliveries[0].ack(publish=oversized)
    for delivery in deliveries:
        delivery.ack(publish=[Output("invoices", bytes(400 << 10))])
    frames = state.take_frames()
    assert [offsets(frame) for frame in frames] == [[0, 1], [2, 3], [4, 5], [6, 7]]
    answer(state, frames[0])
    assert [offsets(frame) for frame in state.take_frames()] == [[8, 9]]


async def test_a_handler_that_returns_outputs_fails():
    queue = DeliveryQueue(None)
    state = new_state()
    pool = WorkerPool(queue, lambda _: [Output("invoices", "data")], 0)
    await pool._process(asyncio.current_task(), deliver(state, 0))
    [frame] = state.take_frames()
    assert "ack(publish=...)" in frame.nack.reason
