//! Producers that lose answers, send again and begin anew, against a log that remembers every event.

use super::*;

/// What a producer sends.
#[derive(Clone, Debug)]
enum Send {
    /// The batch after its last.
    Next,
    /// The n-th newest of its batches again.
    Again(usize),
    /// Any numbers.
    Any(u64),
}

#[derive(Clone, Debug)]
struct Try {
    producer: u64,
    session: u32,
    send: Send,
    count: u64,
    accepted: bool,
    /// The replica is restored from a snapshot before.
    restored: bool,
}

fn a_try() -> impl Strategy<Value = Try> {
    let send = prop_oneof![
        6 => Just(Send::Next),
        3 => (0..PRODUCER_BATCHES_KEPT + 4).prop_map(Send::Again),
        1 => (0..60u64).prop_map(Send::Any),
    ];
    // Most tries are of one session, so that it comes to have more batches than are kept.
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

/// An event as its producer counts it: the producer, its session, the number.
type Counted = (u64, u32, u64);

/// A batch that is stored.
struct Known {
    by: (u64, u32),
    first: u64,
    count: u64,
    offset: u64,
}

proptest! {
    /// Every event is stored once and in the order of its numbers, a receipt says where it is, and a refusal is true.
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
