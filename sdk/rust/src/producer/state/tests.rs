//! A session's state under rejections, shared producers and added partitions.

use weft_batch::Packer;
use weft_proto::v1;

use super::super::Published;
use super::*;

const FIRST: AccountId = AccountId(0);
const TIMEOUT: Duration = Duration::from_secs(5);

fn producer(partitions: u32) -> ProducerState {
    let settings = Settings {
        batches_ids: true,
        name: "copy".into(),
        first_session: true,
        ack: v1::Ack::Committed,
        groups: Vec::new(),
        handled_timeout: Duration::ZERO,
        linger: Duration::ZERO,
        batch_bytes: 1 << 10,
        compression: v1::Compression::None,
        in_flight_bytes_max: 1 << 20,
        timeout: TIMEOUT,
    };
    let topic = Topic { partitions, event_bytes_max: 1 << 10, ..Topic::default() };
    ProducerState::new(&topic, Identity { id: 1, epoch: 1 }, 0, SeededRng::new(1), settings)
}

/// A producer with one event in flight on each of two partitions, and a third event that is not sent yet.
fn sending() -> (ProducerState, Vec<PublishBatch>) {
    let mut state = producer(2);
    for partition in 0..2 {
        state.keyless = partition;
        state.push(FIRST, &Event::default(), None, 1).expect("an empty event fits");
    }
    let sent = state.due(Instant::now());
    assert_eq!(sent.len(), 2);
    state.push(FIRST, &Event::default(), None, 1).expect("an empty event fits");
    (state, sent)
}

fn error_codes(finished: &Finished) -> Vec<ErrorCode> {
    finished.iter().filter_map(|(_, result)| result.as_ref().err()).map(Error::code).collect()
}

/// A producer that copies three batches of two events each.
fn copying() -> ProducerState {
    let mut state = producer(1);
    let mut packer = Packer::new(Limits::default());
    (0..2).for_each(|_| packer.push(&Event::default(), 1).expect("an empty event fits"));
    let packed = packer.finish(None, None).expect("it has events");
    let batch = weft_batch::Batch::parse(packed).expect("packed here");
    for first_sequence in [0, 2, 4] {
        state.copy(FIRST, 0, first_sequence, &batch).expect("it is the next");
    }
    state
}

#[test]
fn fencing_leaves_other_batches_in_flight_unknown() {
    let (mut state, sent) = sending();
    let mut finished = Finished::new();
    let fenced = ErrorCode::ProducerFenced;
    let error = v1::Error { code: fenced.into(), retry: v1::Retry::Never.into(), ..v1::Error::default() };
    let result = Some(Answered::Error(error));
    let answer = PublishAnswer { request_id: sent[0].request_id, result, ..Default::default() };
    state.handle_answer(answer, &mut finished);
    assert_eq!(error_codes(&finished), [fenced, ErrorCode::OutcomeUnknown, fenced]);
    assert_eq!(state.account(FIRST).counts, Published { events: 0, failed: 2, unknown: 1 });
}

#[test]
fn only_a_rejection_proves_that_batches_in_flight_are_not_stored() {
    for (cause, in_flight, unknown) in [
        (ErrorCode::TooLarge, ErrorCode::OutcomeUnknown, 2),
        (ErrorCode::Unauthenticated, ErrorCode::Unauthenticated, 0),
        (ErrorCode::UnknownTopic, ErrorCode::UnknownTopic, 0),
    ] {
        let (mut state, _) = sending();
        let mut finished = Finished::new();
        let error = Error::refused(cause, "the stream ended");
        state.lost(&error);
        state.end(error, &mut finished);
        assert_eq!(error_codes(&finished), [in_flight, in_flight, cause]);
        assert_eq!(state.account(FIRST).counts, Published { events: 0, failed: 3 - unknown, unknown }, "{cause:?}");
    }
}

#[test]
fn a_denied_producer_reuses_the_sequence_numbers_of_its_failed_events() {
    let (mut state, _) = sending();
    let mut finished = Finished::new();
    let denied = Error::refused(ErrorCode::PermissionDenied, "no role allows it");
    state.lost(&denied);
    state.fail_pending(&denied, &mut finished);
    assert_eq!(error_codes(&finished), [ErrorCode::PermissionDenied; 3]);
    assert!(state.is_idle() && state.account(FIRST).is_flushed(u64::MAX));

    state.push(FIRST, &Event::default(), None, 1).expect("the producer is still open");
    let header = weft_batch::Header::read(&state.due(Instant::now())[0].packed).expect("the packer wrote it");
    assert_eq!(header.producer.map(|producer| producer.first_sequence), Some(0));
}

#[test]
fn a_copy_ends_with_the_first_batch_that_is_refused() {
    for code in [ErrorCode::TooLarge, ErrorCode::SchemaMismatch] {
        let mut state = copying();
        let mut finished = Finished::new();
        let sent = state.due(Instant::now());
        assert_eq!(sent.len(), 3);
        let refused = v1::Error { code: code.into(), retry: v1::Retry::Never.into(), ..v1::Error::default() };
        let result = Some(Answered::Error(refused));
        state.handle_answer(
            PublishAnswer { request_id: sent[0].request_id, result, ..Default::default() },
            &mut finished,
        );
        assert_eq!(state.ended.as_ref().map(Error::code), Some(code), "nothing moves up into its numbers");
        assert!(state.is_idle() && state.due(Instant::now()).is_empty());
    }
}

#[test]
fn overloaded_batch_waits_for_retry_after() {
    for (retry_after_ms, rest) in [(3_000, Duration::from_secs(3)), (90_000, RETRY_AFTER_MAX)] {
        let mut state = copying();
        let mut finished = Finished::new();
        let began = Instant::now();
        for PublishBatch { request_id, .. } in state.due(began) {
            let code = ErrorCode::Overloaded.into();
            let retry = v1::Retry::Same.into();
            let refusal = v1::Error { code, retry, retry_after_ms, ..v1::Error::default() };
            state.handle_answer(
                PublishAnswer { request_id, result: Some(Answered::Error(refusal)), ..Default::default() },
                &mut finished,
            );
        }
        assert!(state.due(began + rest - Duration::from_millis(1)).is_empty());
        assert_eq!((state.due(Instant::now() + rest).len(), finished.len()), (3, 0));
    }
}

#[test]
fn a_copy_ends_with_the_first_batch_that_times_out() {
    let mut state = copying();
    let mut finished = Finished::new();
    state.expire(Instant::now() + TIMEOUT, None, &mut finished);
    assert!(state.ended.is_some() && state.is_idle());
    assert_eq!(finished.len(), 3, "each batch completes once");
}

/// Plays a node until the session is idle. It rejects a batch with `code` if an event's data is "bad", and returns the stored data.
fn serve(state: &mut ProducerState, code: ErrorCode) -> Vec<Vec<u8>> {
    let mut stored = Vec::new();
    for _ in 0..100 {
        for PublishBatch { request_id, packed, .. } in state.due(Instant::now()) {
            let batch = weft_batch::Batch::parse(packed).expect("a whole batch");
            let data: Vec<_> =
                (0..batch.count()).map(|index| batch.decode(index).expect("an event").data.to_vec()).collect();
            let rejection = |code: ErrorCode| {
                Answered::Error(v1::Error { code: code.into(), retry: v1::Retry::Never.into(), ..v1::Error::default() })
            };
            let result = if data.iter().any(|data| data == b"bad") {
                rejection(code)
            } else if batch.header().producer.expect("it is numbered").first_sequence != stored.len() as u64 {
                rejection(ErrorCode::SequenceGap)
            } else {
                stored.extend(data);
                Answered::Receipt(Receipt::default())
            };
            state.handle_answer(
                PublishAnswer { request_id, result: Some(result), ..Default::default() },
                &mut Finished::new(),
            );
        }
    }
    assert!(state.is_idle());
    stored
}

#[test]
fn a_rejected_event_fails_no_event_of_another_producer() {
    for code in [ErrorCode::InvalidArgument, ErrorCode::SchemaMismatch] {
        let mut state = producer(1);
        let other = state.join().expect("the session is open");
        for data in ["a", "b", "bad", "c", "bad", "bad", "d"] {
            let id = if data == "bad" { other } else { FIRST };
            state.push(id, &Event { data: data.into(), ..Event::default() }, None, 1).expect("it fits");
        }
        assert_eq!(serve(&mut state, code), [b"a", b"b", b"c", b"d"]);
        assert_eq!(state.account(FIRST).report().ok(), Some(Published { events: 4, failed: 0, unknown: 0 }));
        assert_eq!(state.account(other).report().map_err(|error| error.code()), Err(code));
        assert_eq!(state.account(other).counts, Published { events: 0, failed: 3, unknown: 0 });
        assert_eq!([FIRST, other].map(|id| state.account(id).bytes), [0, 0]);
    }
}

#[test]
fn buffers_flushes_and_closing_are_per_producer() {
    let mut state = producer(1);
    state.settings.in_flight_bytes_max = 1;
    let other = state.join().expect("the session is open");
    state.push(FIRST, &Event::default(), None, 1).expect("it fits");
    assert!(!state.has_capacity(FIRST) && state.has_capacity(other));
    let generations = [FIRST, other].map(|id| state.begin_flush(id));
    assert!(!state.account(FIRST).is_flushed(generations[0]) && state.account(other).is_flushed(generations[1]));

    state.close(FIRST);
    assert!(matches!(state.push(FIRST, &Event::default(), None, 1), Err(Error::Closed)));
    state.push(other, &Event::default(), None, 1).expect("it is still open");
    assert!(!state.reserve_for_copy() && !state.is_closing());
    state.leave(other);
    assert!(state.is_closing() && state.join().is_none());
    assert_eq!(serve(&mut state, ErrorCode::Internal).len(), 2, "a dropped producer's events are sent");
    assert!(state.account(FIRST).is_flushed(generations[0]));
}

#[test]
fn only_new_events_use_added_partitions() {
    let mut state = producer(1);
    let event = Event { key: "NA".into(), ..Event::default() };
    let moved = hashing::partition_with(state.partitioner, &event.key, 64);
    assert_ne!(moved, 0);
    let send = |state: &mut ProducerState| -> Vec<_> {
        let sequence =
            |batch: &PublishBatch| weft_batch::Header::read(&batch.packed).ok()?.producer.map(|it| it.first_sequence);
        state.due(Instant::now()).iter().map(|batch| (batch.partition, sequence(batch))).collect()
    };
    state.push(FIRST, &event, None, 1).expect("it fits");
    assert_eq!(send(&mut state), [(0, Some(0))]);
    state.push(FIRST, &event, None, 1).expect("it fits");
    state.grow(64);
    state.lost(&Error::Lost("the node died".into()));
    // The next node reports an older count.
    state.grow(1);
    state.push(FIRST, &event, None, 1).expect("it fits");
    assert_eq!(send(&mut state), [(0, Some(0)), (0, Some(1)), (moved, Some(0))]);

    let code = ErrorCode::UnknownPartition.into();
    let result = Some(Answered::Error(v1::Error { code, retry: v1::Retry::Never.into(), ..v1::Error::default() }));
    let mut finished = Finished::new();
    state.handle_answer(
        PublishAnswer { request_id: state.next_request - 1, result, ..Default::default() },
        &mut finished,
    );
    assert!(finished.is_empty(), "the node is behind, so the batch is retried");
}

fn rejection(request_id: u64, code: ErrorCode) -> PublishAnswer {
    let error = v1::Error { code: code.into(), retry: v1::Retry::Never.into(), ..v1::Error::default() };
    PublishAnswer { request_id, result: Some(Answered::Error(error)), ..Default::default() }
}

/// Sends one batch for each list of producers, with one event for each entry.
fn send_batches(state: &mut ProducerState, batches: &[&[AccountId]]) -> Vec<u64> {
    let mut send = |batch: &&[AccountId]| {
        batch.iter().for_each(|id| drop(state.push(*id, &Event::default(), None, 1)));
        state.due(Instant::now())[0].request_id
    };
    batches.iter().map(&mut send).collect()
}

#[test]
fn an_invalid_event_with_an_unknown_outcome_fails_no_other() {
    let mut state = producer(1);
    let other = state.join().expect("the session is open");
    let mut finished = Finished::new();
    send_batches(&mut state, &[&[FIRST, other, FIRST], &[FIRST]]);
    state.lost(&Error::Lost("the node died".into()));
    let resent = state.due(Instant::now());
    state.handle_answer(rejection(resent[0].request_id, ErrorCode::SchemaMismatch), &mut finished);
    assert!(state.needing_unpacking().is_none(), "a request is still in flight");
    state.handle_answer(rejection(resent[1].request_id, ErrorCode::SequenceGap), &mut finished);

    let (identity, batch) = state.needing_unpacking().expect("the first batch is resent as events");
    assert_eq!((identity.id, batch.first_sequence, batch.events.len()), (1, 0, 3));
    let error = Some(v1::Error { code: ErrorCode::SchemaMismatch.into(), ..v1::Error::default() });
    state.end_unpacking(0, Some((Receipt::default(), vec![RejectedEvent { index: 1, error }])), &mut finished);
    let header = weft_batch::Header::read(&state.due(Instant::now())[0].packed).expect("the packer wrote it");
    assert_eq!(header.producer.map(|producer| (producer.id, producer.first_sequence)), Some((1, 3)));
    assert_eq!(state.account(FIRST).counts, Published { events: 2, failed: 0, unknown: 0 });
    assert_eq!(state.account(other).counts, Published { events: 0, failed: 1, unknown: 0 });
}

#[test]
fn a_rejection_behind_a_batch_in_flight_does_not_end_its_sequence() {
    let mut state = producer(1);
    let other = state.join().expect("the session is open");
    let sent = send_batches(&mut state, &[&[FIRST], &[other], &[FIRST]]);
    state.handle_answer(rejection(sent[1], ErrorCode::SchemaMismatch), &mut Finished::new());
    state.lost(&Error::Lost("the node died".into()));
    assert_eq!(state.needing_identity(), None);
    assert_eq!(state.due(Instant::now()).len(), 3);
}
