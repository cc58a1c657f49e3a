//! One lane of a producer, through answers, losses and failovers.

use weft_proto::v1;

use super::*;

const OLD: Identity = Identity { id: 1, epoch: 1 };
const NEW: Identity = Identity { id: 2, epoch: 1 };

/// A lane with so many sealed batches of one event each.
fn lane(batches: u64) -> Lane {
    let mut lane = Lane::new(0, Limits::default(), OLD, Instant::now());
    for _ in 0..batches {
        push(&mut lane);
    }
    lane
}

fn push(lane: &mut Lane) {
    lane.push(&Event::default(), None, 1, 0).expect("an empty event fits");
    assert!(lane.seal(0, Instant::now()));
}

/// Sends what is due, with request ids from `from` on; returns identity and number of each.
fn send(lane: &mut Lane, from: u64) -> Vec<(u64, u64)> {
    let producer = |packed: &Bytes| Header::read(packed).expect("packed here").producer.expect("it is numbered");
    let next = |request| lane.next(request, Instant::now(), Duration::ZERO, 0).map(|next| producer(&next.packed));
    (from..).map_while(next).map(|producer| (producer.id, producer.first_sequence)).collect()
}

fn refusal(code: ErrorCode) -> Error {
    let retry = if code == ErrorCode::OutcomeUnknown { v1::Retry::IfIdempotent } else { v1::Retry::Never };
    Error::from(v1::Error { code: code.into(), message: "no".into(), retry: retry.into(), ..v1::Error::default() })
}

fn refuse(lane: &mut Lane, request: u64, code: ErrorCode) -> Outcome {
    lane.refused(request, &refusal(code), Instant::now(), Duration::ZERO).0
}

#[test]
fn no_batch_is_sent_that_would_make_the_shard_forget_the_first() {
    let mut lane = lane(20);
    assert_eq!(send(&mut lane, 0).len(), 16);
    for request in 1..16 {
        assert!(lane.stored(request).is_some());
    }
    assert_eq!(send(&mut lane, 16), [], "the first has no answer, and 15 after it are stored");
    lane.lost();
    assert_eq!(send(&mut lane, 20), [(1, 0)], "again under its number");
    assert!(lane.stored(20).is_some());
    assert_eq!(send(&mut lane, 30), [(1, 16), (1, 17), (1, 18), (1, 19)]);
}

#[test]
fn what_may_be_stored_is_never_sent_under_a_new_identity() {
    let mut lane = lane(2);
    assert_eq!(send(&mut lane, 0).len(), 2);
    lane.lost();
    push(&mut lane);
    assert_eq!(send(&mut lane, 10), [(1, 0), (1, 1), (1, 2)]);
    for request in 10..13 {
        assert_eq!(refuse(&mut lane, request, ErrorCode::SequenceGap), Outcome::Again);
    }
    assert!(lane.needs_identity());
    assert_eq!(lane.renumber(NEW).len(), 2, "nobody knows whether the first two are stored");
    assert_eq!(send(&mut lane, 20), [(2, 0)], "the third is not");
}

#[test]
fn a_refusal_for_good_after_an_unknown_outcome_frees_no_numbers() {
    let mut lane = lane(1);
    send(&mut lane, 0);
    assert_eq!(refuse(&mut lane, 0, ErrorCode::OutcomeUnknown), Outcome::Again);
    assert_eq!(send(&mut lane, 1), [(1, 0)]);
    assert_eq!(refuse(&mut lane, 1, ErrorCode::FailedPrecondition), Outcome::Again);
    assert!(lane.needs_identity(), "the batch may have its numbers");
    assert_eq!(lane.renumber(NEW).len(), 1);
    push(&mut lane);
    assert_eq!(send(&mut lane, 2), [(2, 0)]);
}

/// A node that stood still may bring a batch long after its producer has gone on elsewhere.
#[test]
fn what_may_still_arrive_under_numbers_that_it_has_no_more_finds_a_gap_before_them() {
    for lost in [false, true] {
        let mut lane = lane(2);
        assert_eq!(send(&mut lane, 0), [(1, 0), (1, 1)]);
        assert_eq!(refuse(&mut lane, 0, ErrorCode::TooLarge), Outcome::Done);
        match lost {
            true => lane.lost(),
            false => assert_eq!(refuse(&mut lane, 1, ErrorCode::OutcomeUnknown), Outcome::Again),
        }
        assert_eq!(send(&mut lane, 2), [], "as number 0 it would make room for itself as number 1");
        assert!(lane.needs_identity());
        assert_eq!(lane.renumber(NEW).len(), 0, "it is not stored");
        assert_eq!(send(&mut lane, 2), [(2, 0)]);
    }
}

#[test]
fn what_is_only_accepted_goes_on_behind_what_has_overtaken_it() {
    let mut lane = lane(3).with_gaps();
    assert_eq!(send(&mut lane, 0), [(1, 0), (1, 1), (1, 2)]);
    assert_eq!(refuse(&mut lane, 0, ErrorCode::TooLarge), Outcome::Done);
    let code = ErrorCode::Overloaded.into();
    let retry = v1::Retry::Same.into();
    let full = Error::from(v1::Error { code, retry, ..v1::Error::default() });
    assert_eq!(lane.refused(1, &full, Instant::now(), Duration::ZERO).0, Outcome::Again);
    assert!(lane.stored(2).is_some(), "its partition does not wait for the others");
    push(&mut lane);
    assert_eq!(send(&mut lane, 3), [(1, 3), (1, 4)], "what has smaller numbers than 2 would count as stored");
}

#[test]
fn of_a_batch_that_does_not_fit_the_schema_only_the_wrong_event_is_refused() {
    let mut lane = lane(1);
    let mut waiting = Vec::new();
    for number in 0..5 {
        let (reply, told) = oneshot::channel();
        let event = Event { data: vec![number].into(), deliver_at_ms: 9_000, ..Event::default() };
        lane.push(&event, Some(reply), 1, 0).expect("it fits");
        waiting.push(told);
    }
    assert!(lane.seal(0, Instant::now()));
    push(&mut lane);
    let mut stored = Vec::new();
    let mut refused = 0;
    let mut request = 0;
    while !lane.is_idle() {
        let next = lane.next(request, Instant::now(), Duration::ZERO, 0).expect("all before it is answered");
        let batch = weft_batch::Batch::parse(next.packed).expect("a whole batch");
        batch.check_body().expect("its sum is right");
        let events: Vec<Event> = (0..batch.count()).map(|index| batch.decode(index).expect("an event")).collect();
        let first = batch.header().producer.expect("it is numbered").first_sequence;
        assert_eq!(first, stored.len() as u64, "no number is left out");
        if events.iter().any(|event| event.data[..] == [3]) {
            let (outcome, batch) =
                lane.refused(request, &refusal(ErrorCode::SchemaMismatch), Instant::now(), Duration::ZERO);
            assert_eq!(outcome == Outcome::Done, events.len() == 1);
            if let Some(batch) = batch {
                batch.answer(Err(refusal(ErrorCode::SchemaMismatch)));
                refused += 1;
            }
        } else {
            let delayed = events.iter().any(|event| event.deliver_at_ms > 0);
            assert_eq!(batch.header().log_time_ms, if delayed { 9_000 } else { 0 });
            stored.extend(events.into_iter().map(|event| event.data.to_vec()));
            let batch = lane.stored(request).expect("it was out");
            batch.answer(Ok(Receipt::default()));
        }
        request += 1;
    }
    assert_eq!((stored, refused), (vec![vec![], vec![0], vec![1], vec![2], vec![4], vec![]], 1));
    let told: Vec<bool> = waiting.iter_mut().map(|told| told.try_recv().expect("each is told").is_ok()).collect();
    assert_eq!(told, [true, true, true, false, true]);
}

/// The time stands still: with any pause the lane would have nothing to send.
#[test]
fn wrong_events_hold_up_none_of_the_others() {
    const EVENTS: u8 = 200;
    let now = Instant::now();
    let pause = Duration::from_secs(1);
    let is_wrong = |number: &u8| number % 9 == 4;
    for code in [ErrorCode::SchemaMismatch, ErrorCode::TooLarge] {
        let mut lane = lane(0);
        let mut waiting = Vec::new();
        for number in 0..EVENTS {
            let (reply, told) = oneshot::channel();
            let event = Event { data: vec![number].into(), ..Event::default() };
            lane.push(&event, Some(reply), 1, 0).expect("it fits");
            waiting.push(told);
            if number % 20 == 19 {
                assert!(lane.seal(0, now));
            }
        }
        let mut stored = Vec::new();
        let mut request = 0;
        while !lane.is_idle() {
            let first_request = request;
            let mut sent = Vec::new();
            while let Some(next) = lane.next(request, now, Duration::ZERO, 0) {
                sent.push(weft_batch::Batch::parse(next.packed).expect("a whole batch"));
                request += 1;
            }
            assert!(!sent.is_empty(), "all is answered, and nothing is sent");
            for (request, batch) in (first_request..).zip(sent) {
                let number = |index| batch.decode(index).expect("an event").data[0];
                let numbers: Vec<u8> = (0..batch.count()).map(number).collect();
                let first = batch.header().producer.expect("it is numbered").first_sequence;
                let refused = match numbers.iter().any(is_wrong) {
                    true => Some(code),
                    false => (first != stored.len() as u64).then_some(ErrorCode::SequenceGap),
                };
                let answered = match refused {
                    Some(code) => lane.refused(request, &refusal(code), now, pause).1,
                    None => lane.stored(request),
                };
                if let Some(batch) = answered {
                    batch.answer(refused.map_or_else(|| Ok(Receipt::default()), |code| Err(refusal(code))));
                }
                if refused.is_none() {
                    stored.extend(numbers);
                }
            }
        }
        assert_eq!(stored, (0..EVENTS).filter(|number| !is_wrong(number)).collect::<Vec<_>>(), "each once, in order");
        for (number, told) in (0..EVENTS).zip(&mut waiting) {
            let told = told.try_recv().expect("each is told").map(drop).map_err(|error| error.code());
            assert_eq!(told, if is_wrong(&number) { Err(code) } else { Ok(()) }, "event {number}");
        }
    }
}

#[test]
fn a_gap_has_a_pause_of_its_own_only_if_nothing_was_refused_before_it() {
    let now = Instant::now();
    let second = Duration::from_secs(1);
    for (first, pause) in [(None, 2), (Some(ErrorCode::OutcomeUnknown), 1), (Some(ErrorCode::TooLarge), 0)] {
        let mut lane = lane(2);
        assert_eq!(send(&mut lane, 0).len(), 2);
        match first {
            Some(code) => drop(lane.refused(0, &refusal(code), now, second)),
            None => drop(lane.stored(0)),
        }
        assert_eq!(lane.refused(1, &refusal(ErrorCode::SequenceGap), now, second * 2).0, Outcome::Again);
        assert_eq!(lane.deadline(Duration::ZERO), Some(now + second * pause), "after {first:?}");
    }
}

#[test]
fn a_copy_has_the_numbers_that_it_is_given_and_nothing_of_where_it_was() {
    let mut packer = Packer::new(Limits::default());
    packer.push(&Event { data: "a".into(), ..Event::default() }, 5).expect("it fits");
    let packed = weft_batch::Batch::parse(packer.finish(None, None).expect("it has an event")).expect("packed here");
    let stamp = Stamp { topic: 3, partition: 2, base_offset: 40, term: 7, raft_index: 9, log_time_ms: 1_000 };
    let stored = [packed.stamp(stamp), packed.body()].concat();
    let stored = weft_batch::Batch::parse(stored.into()).expect("as a shard stores it");

    let mut lane = Lane::new(2, Limits::default(), OLD, Instant::now());
    assert!(lane.copy(&stored, 40, 0, Instant::now()).is_some(), "the first may have any number");
    assert!(lane.copy(&stored, 40, 0, Instant::now()).is_none(), "the next may not");
    assert!(lane.copy(&stored, 41, 0, Instant::now()).is_some());
    let sent = lane.next(1, Instant::now(), Duration::ZERO, 0).expect("it is due").packed;
    let header = Header::read(&sent).expect("a batch");
    assert_eq!(header.producer, Some(Producer { id: OLD.id, epoch: OLD.epoch, first_sequence: 40 }));
    assert_eq!(header.stamped(UNSTORED), header, "a log time would delay it");
    assert_eq!(sent[HEADER_BYTES..], packed.body());
}
