//! Producers that lose responses, resend and restart their sessions, checked against a complete log.

use weft_proto::internal::v1::Sequencing;

use super::*;

/// The batch that a producer sends.
#[derive(Clone, Debug)]
enum Send {
    /// The batch after its last.
    Next,
    /// The n-th newest of its batches again.
    Again(usize),
    /// A batch with an arbitrary first sequence number.
    Any(u64),
}

#[derive(Clone, Debug)]
struct Try {
    producer: u64,
    session: u32,
    send: Send,
    count: u64,
    accepted: bool,
    /// Whether the replica is first restored from a snapshot.
    restored: bool,
}

fn a_try() -> impl Strategy<Value = Try> {
    let send = prop_oneof![
        6 => Just(Send::Next),
        3 => (0..PRODUCER_BATCHES_KEPT + 4).prop_map(Send::Again),
        1 => (0..60u64).prop_map(Send::Any),
    ];
    // Most attempts use one session, so that it exceeds the number of remembered batches.
    let session = prop_oneof![20 => Just(1u32), 1 => 0..4u32];
    let rest = (send, 1..4u64, proptest::bool::weighted(0.1), proptest::bool::weighted(0.1));
    (1..3u64, session, rest).prop_map(|(producer, session, (send, count, accepted, restored))| Try {
        producer,
        session,
        send,
        count,
        accepted,
        restored,
    })
}

/// Identifies an event by producer, session and sequence number.
type Counted = (u64, u32, u64);

/// A batch that is stored.
struct Known {
    by: (u64, u32),
    first: u64,
    count: u64,
    offset: u64,
}

proptest! {
    /// Every event is stored once and in sequence order, each receipt has the right offset, and each rejection is
    /// justified.
    #[test]
    fn every_event_is_stored_once(tries in proptest::collection::vec(a_try(), 1..150)) {
        let mut bench = Bench::new();
        let mut log: Vec<Counted> = Vec::new();
        let mut known: Vec<Known> = Vec::new();
        for Try { producer, session, send, count, accepted, restored } in tries {
            if restored {
                bench.state = State::from_proto(bench.state.to_proto()).unwrap();
            }
            let by = (producer, session);
            let next = log.iter().rfind(|event| (event.0, event.1) == by).map_or(0, |event| event.2 + 1);
            let mine: Vec<&Known> = known.iter().rev().filter(|batch| batch.by == by).collect();
            let (first, count, kept) = match send {
                Send::Next => (next, count, None),
                Send::Any(first) => (first, count, None),
                Send::Again(newest) => match mine.get(newest) {
                    Some(batch) => (batch.first, batch.count, (newest < PRODUCER_BATCHES_KEPT).then_some(batch.offset)),
                    None => (next, count, None),
                },
            };
            let events: Vec<Counted> = (first..first + count).map(|number| (producer, session, number)).collect();
            let is_fenced = log.iter().any(|event| event.0 == producer && event.1 > session);
            let packed = from(producer, session, first, usize::try_from(count).unwrap());
            let append = Append { accepted, ..append(packed) };
            let outcome = bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() });
            match &outcome.appends[0] {
                AppendResult::Stored(stored) => {
                    prop_assert!(events.iter().all(|event| !log.contains(event)), "{:?} is there twice", events);
                    prop_assert!(!is_fenced && (first == next || accepted && first > next), "{:?} after {}", events, next);
                    prop_assert_eq!(stored.base_offset.0, log.len() as u64);
                    known.push(Known { by, first, count, offset: stored.base_offset.0 });
                    log.extend(events);
                }
                AppendResult::Delayed { .. } | AppendResult::Skipped { .. } => panic!("nothing is delayed or skipped"),
                AppendResult::Duplicate { base_offset, count, .. } => {
                    let place = usize::try_from(base_offset.0).unwrap();
                    prop_assert_eq!(&log[place..][..*count as usize], &events[..], "the receipt is another's");
                }
                AppendResult::Refused(refusal) => {
                    prop_assert!(is_fenced || first != next, "the next batch: {}", refusal);
                    prop_assert!(is_fenced || kept.is_none(), "sent again: {}", refusal);
                    let expected = match () {
                        () if is_fenced => ErrorCode::ProducerFenced,
                        () if first > next => ErrorCode::SequenceGap,
                        () => ErrorCode::FailedPrecondition,
                    };
                    prop_assert_eq!(refusal.code, expected);
                }
            }
        }
    }
}

const WRAP: u64 = 1 << 31;

/// Returns whether a batch of producer 9 was stored now, and its offset. An error comes with the limit that it names.
fn send_wrapping(
    bench: &mut Bench,
    sequencing: Sequencing,
    (epoch, first, count): (u32, u64, usize),
) -> Result<(bool, u64), (ErrorCode, Option<&'static str>)> {
    let append = Append { sequencing: sequencing.into(), ..append(from(9, epoch, first, count)) };
    match bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() }).appends.remove(0) {
        AppendResult::Stored(stored) => Ok((true, stored.base_offset.0)),
        AppendResult::Duplicate { base_offset, .. } => Ok((false, base_offset.0)),
        AppendResult::Refused(refusal) => Err((refusal.code, refusal.limit.map(|(limit, _)| limit))),
        other => panic!("unexpected {other:?}"),
    }
}

#[test]
fn wrapping_sequences_continue_at_zero_also_after_a_snapshot() {
    use Sequencing::{Wrapping, WrappingOldest};
    let gap = Err((ErrorCode::SequenceGap, None));
    let used = Err((ErrorCode::FailedPrecondition, None));
    let steps = [
        (Wrapping, (0, WRAP - 4, 2), Err((ErrorCode::SequenceGap, Some(NEW_PRODUCER_LIMIT)))),
        (WrappingOldest, (0, WRAP - 4, 2), Ok((true, 0))),
        // Only an unknown producer may start anywhere.
        (WrappingOldest, (0, 0, 3), gap),
        (Wrapping, (0, WRAP - 2, 2), Ok((true, 2))),
        (Wrapping, (0, 3, 1), gap),
        (Wrapping, (0, 0, 3), Ok((true, 4))),
        (Wrapping, (0, WRAP - 2, 2), Ok((false, 2))),
        (WrappingOldest, (0, 0, 3), Ok((false, 4))),
        (Wrapping, (0, 0, 2), used),
        (Wrapping, (0, WRAP - 9, 2), used),
        // A new epoch starts at 0, and has no earlier numbers.
        (WrappingOldest, (1, WRAP - 1, 1), gap),
        (Wrapping, (1, 0, 1), Ok((true, 7))),
        (WrappingOldest, (0, 3, 1), Err((ErrorCode::ProducerFenced, None))),
    ];
    for restores in [false, true] {
        let mut bench = Bench::new();
        for (step, (sequencing, batch, expected)) in steps.into_iter().enumerate() {
            if restores {
                bench.state = State::from_proto(bench.state.to_proto()).unwrap();
            }
            assert_eq!(send_wrapping(&mut bench, sequencing, batch), expected, "step {step}");
        }
    }
}

#[test]
fn an_evicted_producer_is_distinguished_from_a_new_one() {
    let mut bench = Bench::new();
    assert_eq!(send_wrapping(&mut bench, Sequencing::Wrapping, (0, 0, 1)), Ok((true, 0)));
    let others = PRODUCERS_PER_PARTITION_MAX as u64;
    let appends = (10..10 + others).map(|id| append(from(id, 0, 0, 1))).collect();
    bench.apply(ShardEntry { appends, ..ShardEntry::default() });

    let evicted = Err((ErrorCode::SequenceGap, Some(EVICTED_PRODUCER_LIMIT)));
    assert_eq!(send_wrapping(&mut bench, Sequencing::Wrapping, (0, 1, 1)), evicted);
    assert_eq!(send_wrapping(&mut bench, Sequencing::WrappingOldest, (0, 1, 1)), Ok((true, 1 + others)));
}

#[test]
fn sequencing_encoding_does_not_change() {
    let command = Append { sequencing: Sequencing::WrappingOldest.into(), ..append(Bytes::from_static(b"p")) };
    weft_fuzz::golden("shard-command-sequencing", &command.encode_to_vec());
}

proptest! {
    #[test]
    fn batches_around_the_wrap_are_stored_once(
        before_wrap in 1..20u64,
        counts in proptest::collection::vec(1..6usize, 1..=PRODUCER_BATCHES_KEPT),
    ) {
        let mut bench = Bench::new();
        let mut sent = Vec::new();
        let mut offset = 0;
        for count in counts {
            let batch = (0, (WRAP - before_wrap + offset) % WRAP, count);
            let sequencing = if sent.is_empty() { Sequencing::WrappingOldest } else { Sequencing::Wrapping };
            prop_assert_eq!(send_wrapping(&mut bench, sequencing, batch), Ok((true, offset)));
            sent.push((batch, offset));
            offset += count as u64;
        }
        bench.state = State::from_proto(bench.state.to_proto()).unwrap();
        for (batch, offset) in sent {
            prop_assert_eq!(send_wrapping(&mut bench, Sequencing::WrappingOldest, batch), Ok((false, offset)));
        }
    }
}
