//! Batches that skip events, and conditional publishes.

use weft_proto::internal::v1::{ConditionVerdict, Skipped};

use super::*;

/// The result that a client receives for a batch.
#[derive(Clone, Debug, PartialEq)]
struct BatchResult {
    /// `None` if nothing is stored.
    offset: Option<u64>,
    stored: u32,
    skipped: Vec<u32>,
    condition_failed: bool,
}

fn batch_result(offset: Option<u64>, stored: u32, skipped: &[u32]) -> BatchResult {
    BatchResult { offset, stored, skipped: skipped.to_vec(), condition_failed: false }
}

/// Returns a batch of `span` events from producer 9 that skips those at `indexes`.
fn skipping(first_sequence: u64, span: u32, indexes: &[u32]) -> Append {
    let producer = Producer { id: 9, epoch: 1, first_sequence };
    let stored = span as usize - indexes.len();
    let skipped = (!indexes.is_empty()).then(|| Skipped::new(producer, span, indexes.iter().copied()));
    let events = if stored == 0 { Bytes::new() } else { packed(stored, 3, Some(producer)) };
    Append { skipped, ..append(events) }
}

fn send(bench: &mut Bench, append: Append) -> Result<BatchResult, ErrorCode> {
    let requested = append.skipped.clone().map(Box::new);
    let outcome = bench.apply(ShardEntry { appends: vec![append], ..ShardEntry::default() }).appends.remove(0);
    let (offset, stored, skipped) = match outcome {
        AppendResult::Stored(stored) => (stored.base_offset, stored.count, requested),
        AppendResult::Duplicate { base_offset, count, skipped, .. } => (base_offset, count, skipped),
        AppendResult::Skipped { skipped, .. } => (Offset(0), 0, Some(skipped)),
        AppendResult::Delayed { .. } => panic!("nothing is delayed"),
        AppendResult::Refused(refusal) => return Err(refusal.code),
    };
    Ok(BatchResult {
        offset: (stored > 0).then_some(offset.0),
        stored,
        skipped: skipped.iter().flat_map(|skipped| skipped.indexes()).collect(),
        condition_failed: skipped.is_some_and(|skipped| skipped.condition_failed),
    })
}

fn restart(bench: &mut Bench) {
    bench.state = State::from_proto(bench.state.to_proto()).expect("a valid snapshot");
}

#[test]
fn a_batch_uses_its_whole_span_and_a_resend_gets_the_original_outcome() {
    let mut bench = Bench::new();
    let steps = [
        ("some skipped", skipping(0, 10, &[1, 8]), Ok(batch_result(Some(0), 8, &[1, 8]))),
        ("inside the span", skipping(8, 1, &[]), Err(ErrorCode::FailedPrecondition)),
        ("all skipped, after a gap", skipping(11, 2, &[0, 1]), Err(ErrorCode::SequenceGap)),
        ("all skipped", skipping(10, 2, &[0, 1]), Ok(batch_result(None, 0, &[0, 1]))),
        ("none skipped", skipping(12, 3, &[]), Ok(batch_result(Some(8), 3, &[]))),
        ("some skipped, now valid", skipping(0, 10, &[]), Ok(batch_result(Some(0), 8, &[1, 8]))),
        ("some skipped, now others", skipping(0, 10, &[2]), Ok(batch_result(Some(0), 8, &[1, 8]))),
        ("all skipped, now valid", skipping(10, 2, &[]), Ok(batch_result(None, 0, &[0, 1]))),
        ("none skipped, now invalid", skipping(12, 3, &[0, 1, 2]), Ok(batch_result(Some(8), 3, &[]))),
        ("another span", skipping(0, 8, &[]), Err(ErrorCode::FailedPrecondition)),
    ];
    for (name, append, expected) in steps {
        assert_eq!(send(&mut bench, append), expected, "{name}");
        restart(&mut bench);
    }
    assert_eq!(bench.home().end(), Offset(11));
}

#[test]
fn a_resend_does_not_evaluate_its_condition_again() {
    let mut bench = Bench::new();
    let failed = BatchResult { condition_failed: true, ..batch_result(None, 0, &[0]) };
    // The append, whether its verdict is current, whether the condition holds, and the outcome.
    let steps = [
        (skipping(0, 1, &[]), false, true, Err(ErrorCode::NotReady)),
        (skipping(0, 1, &[]), true, false, Ok(failed.clone())),
        (skipping(1, 1, &[]), true, true, Ok(batch_result(Some(0), 1, &[]))),
        (skipping(0, 1, &[]), true, true, Ok(failed)),
        (skipping(1, 1, &[]), true, false, Ok(batch_result(Some(0), 1, &[]))),
        (append(packed(1, 3, None)), true, false, Err(ErrorCode::ConditionFailed)),
    ];
    for (step, (append, is_current, holds, expected)) in steps.into_iter().enumerate() {
        let verdict = Some(ConditionVerdict { log_index: bench.at.index + u64::from(is_current), holds });
        assert_eq!(send(&mut bench, Append { verdict, ..append }), expected, "step {step}");
        restart(&mut bench);
    }
    assert_eq!(bench.home().end(), Offset(1));
}

#[test]
fn a_record_must_match_its_batch() {
    let valid = skipping(4, 3, &[1]);
    let header = weft_batch::Header::read(&valid.packed).unwrap();
    let record = valid.skipped.unwrap();
    assert!(record.describes(Some(&header)));
    assert!(!record.describes(None));
    let damaged = [
        Skipped { producer_epoch: 2, ..record.clone() },
        Skipped { span: 4, ..record.clone() },
        Skipped { span: u32::MAX, ..record.clone() },
        Skipped { bitmap: Bytes::new(), ..record.clone() },
        Skipped { span: 2, bitmap: Bytes::from_static(&[0]), ..record },
    ];
    for record in damaged {
        assert!(!record.describes(Some(&header)), "{record:?}");
    }
}

#[test]
fn encodings_do_not_change() {
    let command = Append { packed: Bytes::from_static(b"p"), ..skipping(0, 10, &[1, 8]) };
    weft_fuzz::golden("shard-command-skipped", &command.encode_to_vec());

    let mut bench = Bench::new();
    send(&mut bench, skipping(0, 10, &[1, 8])).unwrap();
    let verdict = Some(ConditionVerdict { log_index: bench.at.index + 1, holds: false });
    send(&mut bench, Append { verdict, ..skipping(10, 1, &[]) }).unwrap();
    weft_fuzz::golden("shard-state-skipped", &bench.state.to_proto().partitions[0].producers[0].encode_to_vec());
}

proptest! {
    #[test]
    fn resends_store_nothing_however_they_are_validated(
        batches in prop::collection::vec(prop::collection::vec(any::<(bool, bool)>(), 1..20), 1..=PRODUCER_BATCHES_KEPT),
    ) {
        let mut bench = Bench::new();
        let mut sequence = 0;
        let mut end = 0;
        let mut resends = Vec::new();
        for events in batches {
            let span = events.len() as u32;
            let at_first: Vec<u32> = (0..span).filter(|index| events[*index as usize].0).collect();
            let later: Vec<u32> = (0..span).filter(|index| events[*index as usize].1).collect();
            let stored = span - at_first.len() as u32;
            let expected = Ok(batch_result((stored > 0).then_some(end), stored, &at_first));
            prop_assert_eq!(&send(&mut bench, skipping(sequence, span, &at_first)), &expected);
            resends.push((skipping(sequence, span, &later), expected));
            sequence += u64::from(span);
            end += u64::from(stored);
        }
        restart(&mut bench);
        for (resend, expected) in resends {
            prop_assert_eq!(send(&mut bench, resend), expected);
        }
        prop_assert_eq!(bench.home().end(), Offset(end));
    }
}
