import random
from concurrent.futures import Future

import pytest

from weft._batches import FRAME_BYTES, EventOwner, PendingEvent, encode_frames
from weft._errors import ErrorCode, WeftError, closed
from weft._producer_state import ProducerState
from weft.v1 import errors_pb2, events_pb2


def new_state(partitions=1, **settings):
    return ProducerState(events_pb2.Topic(id=1, partitions=partitions, event_bytes_max=1 << 20, **settings), 0.02)


def add(state, now=0.0, condition=None, **fields):
    future = Future()
    state.add(PendingEvent(events_pb2.Event(**fields), future, condition), now)
    return future


def take(state, now=0.0):
    frames = [events_pb2.PublishStreamRequest.FromString(frame) for frame in encode_frames(state.take_ready(now)[0])]
    return [batch for frame in frames for batch in frame.batches.batches]


def stored(batch, offset=0, rejected=()):
    entries = [events_pb2.RejectedEvent(index=index, error=error("SCHEMA_MISMATCH", "NEVER")) for index in rejected]
    receipt = events_pb2.Receipt(partition=batch.partition, offset=offset)
    return events_pb2.PublishAnswer(request_id=batch.request_id, receipt=receipt, rejected=entries)


def error(code, retry):
    return errors_pb2.Error(code=f"ERROR_CODE_{code}", retry=f"RETRY_{retry}")


def failed(batch, code, retry):
    return events_pb2.PublishAnswer(request_id=batch.request_id, error=error(code, retry))


def test_gathers_only_while_a_batch_is_in_flight():
    state = new_state()
    add(state)
    assert len(take(state)) == 1
    add(state)
    add(state)
    assert state.take_ready(0.01) == ([], 0.02)
    [batch] = take(state, 0.02)
    assert (batch.first_sequence, len(batch.events)) == (1, 2)


def test_only_new_events_use_added_partitions():
    state = new_state()
    add(state, key=b"NA")
    take(state)
    add(state, key=b"NA")
    for partitions in (64, 1):
        state.configure(events_pb2.Topic(id=1, partitions=partitions, event_bytes_max=1 << 20))
    state.on_stream_lost()
    add(state, key=b"NA")
    assert [(batch.partition, batch.first_sequence) for batch in take(state)] == [(0, 0), (0, 1), (29, 0)]
    assert state.partitions == 64


def test_withdrawing_a_producer_leaves_the_events_of_others():
    state = new_state()
    leaving, staying = EventOwner(None), EventOwner(None)

    def add_for(owner):
        event = PendingEvent(events_pb2.Event(), Future())
        event.owner = owner
        owner.buffered_bytes += event.cost
        state.add(event, 0.0)
        return event.future

    sent = [add_for(leaving), add_for(staying)]
    [first] = take(state)
    unsent = [add_for(leaving), add_for(staying)]
    state.withdraw(leaving, closed("producer"))
    assert sent[0].exception(0).code == "OUTCOME_UNKNOWN"
    assert unsent[0].exception(0).message == "the producer is closed"

    state.on_answer(stored(first, 10), 0)
    [second] = take(state)
    assert (second.first_sequence, len(second.events)) == (2, 1)
    state.on_answer(stored(second, 12), 0)
    assert [sent[1].result(0).offset, unsent[1].result(0).offset] == [11, 12]
    assert (leaving.buffered_bytes, staying.buffered_bytes, state.buffered_bytes) == (0, 0, 0)


def test_rejected_event_leaves_consecutive_offsets():
    state = new_state()
    futures = [add(state) for _ in range(3)]
    state.on_answer(stored(take(state)[0], 10, rejected=[1]), 0)
    assert [futures[0].result(0).offset, futures[2].result(0).offset] == [10, 11]
    assert futures[1].exception(0).code == "SCHEMA_MISMATCH"
    add(state)
    assert take(state)[0].first_sequence == 3


def test_rejects_an_oversized_event_locally():
    state = new_state()
    assert add(state, data=bytes(1 << 20)).exception(0).code == "TOO_LARGE"
    assert take(state) == []


@pytest.mark.parametrize(
    "fields", [{"id": "1"}, {"deliver_at_ms": 5}, {"condition": events_pb2.Condition(absent=True)}]
)
def test_event_that_cannot_share_a_batch(fields):
    state = new_state(dedup_window_ms=1000)
    add(state)
    add(state, **fields)
    add(state)
    assert [len(batch.events) for batch in take(state)] == [1, 1, 1]


def test_window_counts_from_the_oldest_unanswered_batch():
    state = new_state(dedup_window_ms=1000)
    for number in range(20):
        add(state, id=str(number))
    first, *others = take(state)
    assert len(others) == 15
    for batch in others:
        state.on_answer(stored(batch), 0)
    assert take(state) == []
    state.on_answer(stored(first), 0)
    assert len(take(state)) == 4


def test_splits_large_frames():
    state = new_state()
    for _ in range(10):
        add(state, data=bytes(1_000_000))
    sizes = [len(frame) for frame in encode_frames(state.take_ready(0)[0])]
    assert len(sizes) == 3
    assert max(sizes) <= FRAME_BYTES


def test_gap_without_an_earlier_batch_ends_the_session():
    state = new_state()
    add(state)
    state.on_answer(failed(take(state)[0], "SEQUENCE_GAP", "NEVER"), 0)
    assert state.failure.code == "SEQUENCE_GAP"


@pytest.mark.parametrize(
    ("code", "sent_code"),
    [("UNREACHABLE", "OUTCOME_UNKNOWN"), ("UNKNOWN_TOPIC",) * 2, ("UNAUTHENTICATED",) * 2],
)
def test_only_sent_events_have_an_unknown_outcome(code, sent_code):
    state = new_state()
    sent = add(state)
    take(state)
    unsent = add(state)
    state.fail_all(WeftError(ErrorCode(code), "failed"))
    assert (sent.exception(0).code, unsent.exception(0).code) == (sent_code, code)


def test_cancelled_future_does_not_change_its_batch():
    state = new_state()
    add(state).cancel()
    second = add(state)
    state.on_answer(stored(take(state)[0]), 0)
    assert second.result(0).offset == 1


@pytest.mark.parametrize("seed", range(20))
def test_stores_each_event_once_and_in_order_despite_faults(seed):
    generator = random.Random(seed)
    state = new_state(partitions=2)
    logs = {0: [], 1: []}
    futures = []
    answers = []

    def receive(batch):
        log = logs[batch.partition]
        if generator.random() < 0.1:
            return failed(batch, "NO_OWNER", "SAME")
        if batch.first_sequence > len(log):
            return failed(batch, "SEQUENCE_GAP", "NEVER")
        if batch.first_sequence == len(log):
            log.extend(int(event.data) for event in batch.events)
        if generator.random() < 0.1:
            return failed(batch, "OUTCOME_UNKNOWN", "IF_IDEMPOTENT")
        return stored(batch, batch.first_sequence)

    for step in range(2000):
        now = step * 0.1
        if step < 200:
            futures.append(add(state, now, key=bytes([generator.randrange(9)]), data=b"%d" % step))
        elif not state.buffered_bytes:
            break
        answers += [receive(batch) for batch in take(state, now)]
        generator.shuffle(answers)
        for _ in range(min(generator.randrange(3), len(answers))):
            state.on_answer(answers.pop(), now)
        if generator.random() < 0.03:
            answers.clear()
            state.on_stream_lost()

    assert state.failure is None
    assert all(log == sorted(log) for log in logs.values())
    assert sum(map(len, logs.values())) == len(futures)
    for number, future in enumerate(futures):
        assert logs[future.result(0).partition][future.result(0).offset] == number
