//! One partition's queue under receipts, rejections and lost streams.

use weft_proto::v1;

use super::*;

const OLD: Identity = Identity { id: 1, epoch: 1 };
const NEW: Identity = Identity { id: 2, epoch: 1 };

/// Creates a queue with `batches` sealed batches of one event each.
fn queue(batches: u64) -> PartitionQueue {
    let mut queue = PartitionQueue::new(0, Limits::default(), OLD, Instant::now());
    for _ in 0..batches {
        push(&mut queue);
    }
    queue
}

fn push(queue: &mut PartitionQueue) {
    queue.push(&Event::default(), None, 1, Origin::default()).expect("an empty event fits");
    assert!(queue.seal(Instant::now()));
}

/// Sends all due batches with request IDs from `from` on, and returns the producer ID and first sequence of each.
fn send(queue: &mut PartitionQueue, from: u64) -> Vec<(u64, u64)> {
    let producer = |packed: &Bytes| Header::read(packed).expect("packed here").producer.expect("it is numbered");
    let next = |request| queue.next(request, Instant::now(), Duration::ZERO).map(|packed| producer(&packed));
    (from..).map_while(next).map(|producer| (producer.id, producer.first_sequence)).collect()
}

fn refusal(code: ErrorCode) -> Error {
    let retry = if code == ErrorCode::OutcomeUnknown { v1::Retry::IfIdempotent } else { v1::Retry::Never };
    Error::from(v1::Error { code: code.into(), message: "no".into(), retry: retry.into(), ..v1::Error::default() })
}

fn refuse(queue: &mut PartitionQueue, request: u64, code: ErrorCode) -> Outcome {
    queue.refused(request, &refusal(code), Instant::now(), Duration::ZERO).0
}

#[test]
fn send_window_is_bounded_by_the_oldest_batch() {
    let mut queue = queue(20);
    assert_eq!(send(&mut queue, 0).len(), 16);
    for request in 1..16 {
        assert!(queue.stored(request).is_some());
    }
    assert_eq!(send(&mut queue, 16), [], "the first has no answer, and 15 after it are stored");
    queue.lost();
    assert_eq!(send(&mut queue, 20), [(1, 0)], "again under its number");
    assert!(queue.stored(20).is_some());
    assert_eq!(send(&mut queue, 30), [(1, 16), (1, 17), (1, 18), (1, 19)]);
}

#[test]
fn possibly_stored_batch_is_not_resent_under_a_new_identity() {
    let mut queue = queue(2);
    assert_eq!(send(&mut queue, 0).len(), 2);
    queue.lost();
    push(&mut queue);
    assert_eq!(send(&mut queue, 10), [(1, 0), (1, 1), (1, 2)]);
    for request in 10..13 {
        assert_eq!(refuse(&mut queue, request, ErrorCode::SequenceGap), Outcome::Retry);
    }
    assert!(queue.needs_identity());
    assert_eq!(queue.renumber(NEW).len(), 2, "the first two may be stored");
    assert_eq!(send(&mut queue, 20), [(2, 0)], "the third is certainly not stored");
}

#[test]
fn permanent_error_after_an_unknown_outcome_needs_a_new_identity() {
    let mut queue = queue(1);
    send(&mut queue, 0);
    assert_eq!(refuse(&mut queue, 0, ErrorCode::OutcomeUnknown), Outcome::Retry);
    assert_eq!(send(&mut queue, 1), [(1, 0)]);
    assert_eq!(refuse(&mut queue, 1, ErrorCode::FailedPrecondition), Outcome::Retry);
    assert!(queue.needs_identity(), "the batch may have its numbers");
    assert_eq!(queue.renumber(NEW).len(), 1);
    push(&mut queue);
    assert_eq!(send(&mut queue, 2), [(2, 0)]);
}

/// A stalled node can forward a batch long after its producer has failed over.
#[test]
fn gap_stays_open_while_an_old_attempt_can_arrive() {
    for lost in [false, true] {
        let mut queue = queue(2);
        assert_eq!(send(&mut queue, 0), [(1, 0), (1, 1)]);
        assert_eq!(refuse(&mut queue, 0, ErrorCode::TooLarge), Outcome::Done);
        match lost {
            true => queue.lost(),
            false => assert_eq!(refuse(&mut queue, 1, ErrorCode::OutcomeUnknown), Outcome::Retry),
        }
        assert_eq!(send(&mut queue, 2), [], "storing it as sequence 0 would let its old attempt be stored as 1");
        assert!(queue.needs_identity());
        assert_eq!(queue.renumber(NEW).len(), 0, "it is not stored");
        assert_eq!(send(&mut queue, 2), [(2, 0)]);
    }
}

#[test]
fn overtaken_accepted_batch_gets_fresh_sequences() {
    let mut queue = queue(3).with_gaps();
    assert_eq!(send(&mut queue, 0), [(1, 0), (1, 1), (1, 2)]);
    assert_eq!(refuse(&mut queue, 0, ErrorCode::TooLarge), Outcome::Done);
    let code = ErrorCode::Overloaded.into();
    let retry = v1::Retry::Same.into();
    let full = Error::from(v1::Error { code, retry, ..v1::Error::default() });
    assert_eq!(queue.refused(1, &full, Instant::now(), Duration::ZERO).0, Outcome::Retry);
    assert!(queue.stored(2).is_some(), "its partition does not wait for the others");
    push(&mut queue);
    assert_eq!(send(&mut queue, 3), [(1, 3), (1, 4)], "sequences below 2 would count as duplicates");
}

#[test]
fn schema_mismatch_fails_only_the_invalid_event() {
    let mut queue = queue(1);
    let mut waiting = Vec::new();
    for number in 0..5 {
        let (reply, result) = oneshot::channel();
        let event = Event { data: vec![number].into(), deliver_at_ms: 9_000, ..Event::default() };
        queue.push(&event, Some(reply), 1, Origin::default()).expect("it fits");
        waiting.push(result);
    }
    assert!(queue.seal(Instant::now()));
    push(&mut queue);
    let mut stored = Vec::new();
    let mut refused = 0;
    let mut request = 0;
    while !queue.is_idle() {
        let next = queue.next(request, Instant::now(), Duration::ZERO).expect("all before it is answered");
        let batch = weft_batch::Batch::parse(next).expect("a whole batch");
        batch.check_body().expect("its sum is right");
        let events: Vec<Event> = (0..batch.count()).map(|index| batch.decode(index).expect("an event")).collect();
        let first = batch.header().producer.expect("it is numbered").first_sequence;
        assert_eq!(first, stored.len() as u64, "sequences have no gaps");
        if events.iter().any(|event| event.data[..] == [3]) {
            let (outcome, batch) =
                queue.refused(request, &refusal(ErrorCode::SchemaMismatch), Instant::now(), Duration::ZERO);
            assert_eq!(outcome == Outcome::Done, events.len() == 1);
            if let Some(batch) = batch {
                batch.complete(Err(refusal(ErrorCode::SchemaMismatch)));
                refused += 1;
            }
        } else {
            let delayed = events.iter().any(|event| event.deliver_at_ms > 0);
            assert_eq!(batch.header().log_time_ms, if delayed { 9_000 } else { 0 });
            stored.extend(events.into_iter().map(|event| event.data.to_vec()));
            let batch = queue.stored(request).expect("it was out");
            batch.complete(Ok(Receipt::default()));
        }
        request += 1;
    }
    assert_eq!((stored, refused), (vec![vec![], vec![0], vec![1], vec![2], vec![4], vec![]], 1));
    let result: Vec<bool> =
        waiting.iter_mut().map(|result| result.try_recv().expect("each event has a result").is_ok()).collect();
    assert_eq!(result, [true, true, true, false, true]);
}

/// The clock does not advance, so any backoff would leave the queue with nothing to send.
#[test]
fn invalid_events_cause_no_backoff() {
    const EVENTS: u8 = 200;
    let now = Instant::now();
    let pause = Duration::from_secs(1);
    let is_wrong = |number: &u8| number % 9 == 4;
    for code in [ErrorCode::SchemaMismatch, ErrorCode::TooLarge] {
        let mut queue = queue(0);
        let mut waiting = Vec::new();
        for number in 0..EVENTS {
            let (reply, result) = oneshot::channel();
            let event = Event { data: vec![number].into(), ..Event::default() };
            queue.push(&event, Some(reply), 1, Origin::default()).expect("it fits");
            waiting.push(result);
            if number % 20 == 19 {
                assert!(queue.seal(now));
            }
        }
        let mut stored = Vec::new();
        let mut request = 0;
        while !queue.is_idle() {
            let first_request = request;
            let mut sent = Vec::new();
            while let Some(next) = queue.next(request, now, Duration::ZERO) {
                sent.push(weft_batch::Batch::parse(next).expect("a whole batch"));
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
                    Some(code) => queue.refused(request, &refusal(code), now, pause).1,
                    None => queue.stored(request),
                };
                if let Some(batch) = answered {
                    batch.complete(refused.map_or_else(|| Ok(Receipt::default()), |code| Err(refusal(code))));
                }
                if refused.is_none() {
                    stored.extend(numbers);
                }
            }
        }
        assert_eq!(stored, (0..EVENTS).filter(|number| !is_wrong(number)).collect::<Vec<_>>(), "each once, in order");
        for (number, result) in (0..EVENTS).zip(&mut waiting) {
            let result = result.try_recv().expect("each event has a result").map(drop).map_err(|error| error.code());
            assert_eq!(result, if is_wrong(&number) { Err(code) } else { Ok(()) }, "event {number}");
        }
    }
}

#[test]
fn gap_adds_backoff_only_without_an_earlier_rejection() {
    let now = Instant::now();
    let second = Duration::from_secs(1);
    for (first, pause) in [(None, 2), (Some(ErrorCode::OutcomeUnknown), 1), (Some(ErrorCode::TooLarge), 0)] {
        let mut queue = queue(2);
        assert_eq!(send(&mut queue, 0).len(), 2);
        match first {
            Some(code) => drop(queue.refused(0, &refusal(code), now, second)),
            None => drop(queue.stored(0)),
        }
        assert_eq!(queue.refused(1, &refusal(ErrorCode::SequenceGap), now, second * 2).0, Outcome::Retry);
        assert_eq!(queue.deadline(Duration::ZERO), Some(now + second * pause), "after {first:?}");
    }
}

#[test]
fn copy_uses_the_given_sequence_and_clears_the_stamp() {
    let mut packer = Packer::new(Limits::default());
    packer.push(&Event { data: "a".into(), ..Event::default() }, 5).expect("it fits");
    let packed = weft_batch::Batch::parse(packer.finish(None, None).expect("it has an event")).expect("packed here");
    let stamp = Stamp { topic: 3, partition: 2, base_offset: 40, term: 7, raft_index: 9, log_time_ms: 1_000 };
    let stored = [packed.stamp(stamp), packed.body()].concat();
    let stored = weft_batch::Batch::parse(stored.into()).expect("as a shard stores it");

    let mut queue = PartitionQueue::new(2, Limits::default(), OLD, Instant::now());
    assert!(queue.copy(&stored, 40, Origin::default(), Instant::now()).is_some(), "the first may have any number");
    assert!(queue.copy(&stored, 40, Origin::default(), Instant::now()).is_none(), "the next may not");
    assert!(queue.copy(&stored, 41, Origin::default(), Instant::now()).is_some());
    let sent = queue.next(1, Instant::now(), Duration::ZERO).expect("it is due");
    let header = Header::read(&sent).expect("a batch");
    assert_eq!(header.producer, Some(Producer { id: OLD.id, epoch: OLD.epoch, first_sequence: 40 }));
    assert_eq!(header.stamped(UNSTORED), header, "a log time would delay it");
    assert_eq!(sent[HEADER_BYTES..], packed.body());
}
